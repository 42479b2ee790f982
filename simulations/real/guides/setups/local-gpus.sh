# shellcheck shell=bash disable=SC2034  # the page uses node
# The sandbox has no GPU.
project
#: background CUDA_VISIBLE_DEVICES=2,3
#: after CUDA_VISIBLE_DEVICES=2,3
eventually alive starling cluster list
#: file export CUDA_VISIBLE_DEVICES => job.yaml
#: after export CUDA_VISIBLE_DEVICES
peer berlin
quietly starling submit --dry-run job.yaml
#: before node cordon
program nvidia-smi <<'END'
#!/bin/sh
[ "$*" = --gpu-reset ]
END
node=$(starling node list | awk '$1 == "berlin" { print $2 }')
#: replace NODE => "$node"
