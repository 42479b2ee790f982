# shellcheck shell=bash
peer berlin
project
save tune.py 'import sys; print("starling-metrics: loss=" + sys.argv[2])'
#: file name: grid => grid.yaml
#: after name: grid
quietly starling submit --wait --sweep lr=0.1 grid.yaml
#: file name: paths => paths.yaml
#: after name: paths
prints 'loss=0.1' starling submit --follow paths.yaml
#: file name: sweep => sweep.yaml
#: replace 0-499%50 => 0-2%2
#: after name: sweep
quietly starling submit --wait sweep.yaml
# shellcheck disable=SC2034  # for the commands on the page
ID=$(id_of sweep)
#: replace ID => $ID
