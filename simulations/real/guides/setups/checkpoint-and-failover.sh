# shellcheck shell=bash
#: continues three-cluster-mesh
#: before starling cluster drain paris
eventually '^oslo .*alive' starling cluster list --state-dir oslo
eventually '^oslo .*alive' starling cluster list
#: before starling data put
eventually '^paris .*alive' starling cluster list
