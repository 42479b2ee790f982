#!/bin/sh
# The three commands of a pool whose machines are batch jobs that run an agent. See docs/how-to/on-demand.md.
#
#     batch.sh slurm|pbs|lsf start [OPTION OF sbatch, qsub OR bsub]...
#     batch.sh slurm|pbs|lsf stop|list
#
# Only Slurm is tested. The commands for PBS Professional and LSF are examples to adapt.
# PATH must lead to Slurm's own commands, and not to Starling's shims. These variables are optional:
#     AGENT         the program on the nodes, if it is not `starling` in PATH
#     AGENT_FLAGS   further flags for the agent
set -eu
usage() { echo "usage: $0 slurm|pbs|lsf start|stop|list [OPTION]..." >&2 && exit 2; }
[ $# -ge 2 ] || usage
system=$1 action=$2
shift 2

# The join token is in the script, because other users can see a job's arguments.
# The agent's folder is the machine's disk. It stays if the agent fails, since it may hold the only copy of a job's files.
job() {
    cat <<END
#!/bin/sh
folder=\$(mktemp -d) || exit
STARLING_AGENT_JOIN='$STARLING_AGENT_JOIN' '${AGENT:-starling}' agent --state-dir "\$folder" --name '$STARLING_NODE' \\
    --cpus $STARLING_POOL_CPUS --memory $STARLING_POOL_MEMORY --leave-on-signal ${AGENT_FLAGS:-} &
agent=\$!
trap 'kill \$agent; is_signalled=yes' TERM INT
while is_signalled=; wait \$agent; code=\$?; [ "\$is_signalled" ] && [ \$code -gt 128 ]; do :; done
[ \$code = 0 ] && rm -rf "\$folder"
END
}

if [ "$action" = start ]; then
    cpus=$(awk "BEGIN { n = int($STARLING_POOL_CPUS); print n + (n < $STARLING_POOL_CPUS) }")
    megabytes=${STARLING_POOL_MEMORY%MiB}
    gpus=${STARLING_POOL_GPUS#0}
    script=$(job)
    unset STARLING_AGENT_JOIN
fi
user=$(id -un)

case $system-$action in
slurm-start)
    # The signal comes two minutes before the time limit, so that the agent's jobs can save and move.
    printf '%s\n' "$script" | sbatch --nodes=1 --ntasks=1 --cpus-per-task="$cpus" --mem="${megabytes}M" \
        ${gpus:+"--gres=gpu:$gpus"} --signal=B:TERM@120 --output=/dev/null "$@" --job-name="$STARLING_NODE" --no-requeue
    ;;
slurm-stop) scancel --user="$user" --name="$STARLING_NODE" ;;
slurm-list) squeue --noheader --all --user="$user" --format=%j ;;

pbs-start)
    printf '%s\n' "$script" | qsub -N "$STARLING_NODE" -r n -j oe -o /dev/null \
        -l "select=1:ncpus=$cpus:mem=${megabytes}mb${gpus:+:ngpus=$gpus}" "$@"
    ;;
pbs-stop)
    ids=$(qselect -u "$user" -N "$STARLING_NODE")
    for id in $ids; do qdel "$id"; done
    ;;
pbs-list)
    # Only the full form has whole names.
    ids=$(qselect -u "$user")
    for id in $ids; do
        details=$(qstat -f "$id")
        printf '%s\n' "$details" | sed -n 's/^ *Job_Name = //p'
    done
    ;;

lsf-start)
    printf '%s\n' "$script" | bsub -J "$STARLING_NODE" -rn -o /dev/null -n "$cpus" \
        -R "span[hosts=1] rusage[mem=${megabytes}MB]" ${gpus:+-gpu "num=$gpus"} -wa TERM -wt 2 "$@"
    ;;
lsf-stop)
    ids=$(bjobs -noheader -u "$user" -o 'jobid job_name')
    for id in $(printf '%s\n' "$ids" | awk -v name="$STARLING_NODE" '$2 == name { print $1 }'); do bkill "$id"; done
    ;;
lsf-list) bjobs -noheader -u "$user" -o job_name ;;
*) usage ;;
esac
