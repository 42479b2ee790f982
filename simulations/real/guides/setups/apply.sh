# shellcheck shell=bash
peer berlin
quietly starling tenant set speech --gpus 4
#: after starling export
starling apply mesh --dry-run --json | quietly jq -e '.changes == 0'
quietly starling apply mesh
#: file kind: Tenant => mesh/all.yaml
#: file resource_pool: => mesh/pool.yaml
#: after resource_pool:
quietly starling apply mesh
eventually '0/4 allocated' starling tenant show training
