# shellcheck shell=bash
#: before starling cluster list
eventually 'alive.*H100' starling cluster list
#: before starling why small
eventually 'not now' starling why small
