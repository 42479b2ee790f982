# shellcheck shell=bash
identity_provider
peer berlin
quietly starling run --wait -- true
#: inline starling user list
#: inline starling user show ada
#: inline starling user set ada --role viewer
#: replace k3x7q2ma => "$(id_of)"
#: replace https://id.example.org => "$ISSUER"
