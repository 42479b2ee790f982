# shellcheck shell=bash
#: continues slurm-users
#: file max_runtime: 7d => job.yaml
#: after max_runtime: 7d
quietly starling submit --dry-run --tenant vision job.yaml
#: slurm
#: long
