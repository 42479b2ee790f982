# shellcheck shell=bash
# The cluster has no Slurm.
peer berlin
project
export HF_HOME=/cache
#: file --job-name=train => train.sbatch
#: after --clusters=berlin train.sbatch
succeeds
#: after STARLING_NEEDS_SLURM=no
succeeds
#: after --export=HF_HOME
prints '"HF_HOME": "/cache"' starling job show train --json
#: after --signal=B:USR1
succeeds
