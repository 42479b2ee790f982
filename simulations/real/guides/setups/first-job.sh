# shellcheck shell=bash
#: before starling cluster list
eventually alive starling cluster list
