#!/usr/bin/env bash
# Runs a Slurm cluster's peer as a chain of batch jobs, at a site that allows no daemon. See docs/how-to/slurm.md.
#
#     slurm-peer.sh [OPTION OF sbatch]... -- [FLAG OF starling up]...
#
# Each job submits its successor when it starts, so the chain outlasts a time limit and a failed node.
# `scancel --user "$USER" --name starling-peer` ends it. STARLING names the program, if it is not in PATH.
set -u

# A peer that fails this often in a row ends the chain. The pauses outlast the locks of a dead NFS client.
tries=10
pause=30

is_job=false
if [[ ${1-} == --in-job ]]; then
    is_job=true
    shift
fi
options=()
while (($#)) && [[ $1 != -- ]]; do
    options+=("$1")
    shift
done
(($#)) || { echo "usage: $0 [OPTION OF sbatch]... -- [FLAG OF starling up]..." >&2; exit 2; }
shift
flags=("$@")

# Starling's own stand-ins for Slurm's commands need the peer that is to be started.
slurm=
while read -r program; do
    if ! head -n 2 "$program" | grep -qa 'starling slurm shims'; then
        slurm=${program%/*}
        break
    fi
done < <(type -ap sbatch)
[[ $slurm ]] || { echo "$0: Slurm's sbatch is not in PATH" >&2; exit 2; }
STARLING=$(type -P "${STARLING:-starling}") || { echo "$0: put starling in PATH, or set STARLING" >&2; exit 2; }
export STARLING

# Slurm starts no job of this name and user until the earlier ones have ended. Of two equal options, it takes the last.
submit() {
    "$slurm/sbatch" --job-name=starling-peer --nodes=1 --ntasks=1 --output=starling-peer.log --open-mode=append \
        ${options[@]+"${options[@]}"} --dependency=singleton --no-requeue --export=ALL \
        "$0" --in-job ${options[@]+"${options[@]}"} -- ${flags[@]+"${flags[@]}"}
}
if ! $is_job; then
    submit
    exit
fi

successors=(--user="$(id -un)" --name="$SLURM_JOB_NAME" --state=PENDING)
queue_successor() {
    [[ $("$slurm/squeue" --noheader "${successors[@]}") ]] || submit
}
give_up() {
    echo "$0: $1, so the chain ends here. Mend the cause above, and run this script again" >&2
    [[ ! $queuing ]] || kill "$queuing" 2>/dev/null
    "$slurm/scancel" "${successors[@]}"
    exit 1
}

up=(up ${flags[@]+"${flags[@]}"})
[[ " $* " == *" --backend"* ]] || up+=(--backend slurm)
# Commands on the login nodes find this address in the state folder.
[[ " $* " == *" --api"* ]] || up+=(--api-tls 0.0.0.0:0)

# Slurm may take no job at present, as at a submit limit.
queuing=
if ! queue_successor; then
    until sleep "$pause" && queue_successor; do :; done &
    queuing=$!
fi
child=
trap 'kill $queuing $child 2>/dev/null; wait $child; exit' TERM INT
failures=0
while true; do
    echo "job $SLURM_JOB_ID starts the peer on $SLURMD_NODENAME"
    began=$SECONDS
    "$STARLING" "${up[@]}" &
    child=$!
    wait "$child"
    case $? in
    0) exit ;;
    2) give_up "the peer's flags or configuration are wrong" ;;
    esac
    ((SECONDS - began < tries * pause)) || failures=0
    ((++failures < tries)) || give_up "the peer has failed $tries times in a row"
    sleep "$pause" &
    child=$!
    wait "$child"
done
