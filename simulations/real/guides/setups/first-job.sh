# shellcheck shell=bash
#: before starling cluster list
eventually 'alive.*H100' starling cluster list
#: before starling why small
eventually 'no suitable GPU' starling why small
