# shellcheck shell=bash
peer berlin
#: after STARLING_SLURM_EXPORT
HF_HOME=/cache quietly sbatch --wait --output env.out --wrap env
prints ^HF_HOME=/cache cat env.out
