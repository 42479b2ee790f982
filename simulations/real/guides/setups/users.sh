# shellcheck shell=bash
peer berlin
