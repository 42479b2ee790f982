# shellcheck shell=bash
peer berlin
quietly starling run --wait -- true
eventually job.submit starling audit search
#: replace k3x7q2ma => "$(id_of)"
#: file [history] => history.toml
