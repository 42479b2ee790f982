# shellcheck shell=bash
identity_provider
peer berlin
#: replace https://id.example.org => "$ISSUER"
