# shellcheck shell=bash
peer berlin
save long.sbatch <<'END'
#!/bin/bash
trap 'echo saved' USR1
echo started
sleep 600 &
wait || true
END
#: after STARLING_SLURM_EXPORT
HF_HOME=/cache quietly sbatch --wait --output env.out --wrap env
prints ^HF_HOME=/cache cat env.out
#: after scontrol release
# shellcheck disable=SC2154  # the page sets it
eventually ^started starling logs "$job"
prints TimeLimit=00:30:00 scontrol show job "$job"
#: after scancel --signal
eventually ^saved starling logs "$job"
#: covered afterok:$SLURM_JOB_ID => simulations/real/slurm/steps.rs a_cancelled_script_has_slurms_time_to_save_and_counts_as_cancelled_there
