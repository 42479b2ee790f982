# shellcheck shell=bash disable=SC2016,SC2034,SC2154  # the jobs expand their own variables, and this file shares some with `run`
# What must hold on NFS. Each scenario has a job of its own name.

scenarios=(
    the_mounts_share_locks_but_no_caches
    a_gang_runs_once_and_its_logs_and_outputs_are_whole
    a_gang_resumes_from_a_checkpoint_of_one_step
    a_gang_shares_a_dataset_and_its_mount
    a_job_sees_a_stream_arrive
    a_job_that_waited_in_slurm_passes_its_gate
    a_job_without_a_line_starts_and_stops
    a_lock_that_a_dead_node_left_keeps_no_attempt_open
    a_running_job_survives_an_upgrade
    real_users_run_where_there_are_acls
    a_second_login_node_cannot_use_the_state_folder
)

# Otherwise the other scenarios would prove nothing.
the_mounts_share_locks_but_no_caches() {
    ls /on/n2
    fails test -e /on/n2/new
    touch /on/n1/new
    fails test -e /on/n2/new
    ls /on/n2
    flock --nonblock /on/n2/new true
    fails flock /on/n1/new flock --nonblock /on/n2/new true
}

a_gang_runs_once_and_its_logs_and_outputs_are_whole() {
    submit 'nodes: 2' 'workdir: .' 'outputs: [out/0, out/1, out/late]' <<'JOB'
mkdir -p out; echo early >out/$RANK; echo began $RANK; touch /signals/$RANK
await fetched
echo final-$RANK >out/$RANK; [ $RANK = 0 ] || echo late >out/late; echo ended $RANK
JOB
    eventually test -e /signals/0 -a -e /signals/1
    eventually has_logged 'began 1'
    # The peer now remembers one file's size, and the other's absence.
    starling get "$job" early --path out/1
    fails starling get "$job" early --path out/late
    touch /signals/fetched
    ends succeeded 1
    starling get "$job" got
    same "$(cat got/out/{0,1,late} | xargs)" 'final-0 final-1 late'
    same "$(starling logs "$job" | grep -c ended)" 2
}

# A file that is deleted but open has a name on NFS, and is no part of the checkpoint.
a_gang_resumes_from_a_checkpoint_of_one_step() {
    submit 'nodes: 2' 'checkpoint: auto' 'retries: 1' <<'JOB'
cd $CHECKPOINT_PATH
if [ -e r$RANK ]; then echo $(ls -A) $(cat r0 r1) >/signals/resumed-$RANK; exit; fi
exec 3>scratch$RANK; rm scratch$RANK
for step in 10 11 12; do echo step$step >r$RANK; $STARLING_BIN checkpoint commit --wait; done
touch /signals/$RANK; await 0; await 1; exit 1
JOB
    ends succeeded 2
    same "$(sort -u /signals/resumed-{0,1})" 'r0 r1 step12 step12'
}

a_gang_shares_a_dataset_and_its_mount() {
    mkdir corpus
    echo text >corpus/a
    starling data put corpus corpus
    submit 'nodes: 2' 'mounts: [{at: results, folder: out, data: corpus}]' 'outputs: [out]' <<<'cat results/a $STARLING_DATA/a >results/$RANK'
    ends succeeded 1
    starling get "$job" got
    same "$(cat got/out/{0,1} | xargs)" 'text text text text'
}

# One peer has nobody to stream from, so this writes what a peer would.
a_job_sees_a_stream_arrive() {
    local -x STARLING_DATA=/on/n1/stream/files
    mkdir -p /shared/stream/files/part
    touch /shared/stream/files.streaming
    fails starling data wait --timeout 1s "$STARLING_DATA/part/a"
    touch /shared/stream/files/part/a
    rm /shared/stream/files.streaming
    starling data wait --timeout 1s "$STARLING_DATA/part/a" "$STARLING_DATA"
}

a_job_that_waited_in_slurm_passes_its_gate() {
    trap 'touch /signals/free' EXIT
    sbatch --nodes 2 --exclusive --output /dev/null --wrap 'await free'
    eventually is_full
    submit <<<'echo ran >>/signals/runs'
    eventually compgen -G "/export/$version/starling/attempts/*/queued"
    touch /signals/free
    ends succeeded 1
    same "$(</signals/runs)" ran
}

is_full() { starling clusters --json | jq -e '.clusters[0].cpus_free_milli == 0'; }

a_job_without_a_line_starts_and_stops() {
    mv "/export/$version/starling/line.json" .
    trap 'mv line.json "/export/$version/starling"' EXIT
    submit 'on_lost_contact: {grace: 2m}' <<<'touch /signals/began; await never'
    eventually test -e /signals/began
    test -e "$(folder)/answer.json"
    starling cancel "$job"
    ends cancelled 1
}

# The first attempt's folder at the server.
folder() { echo "/export/$version/starling/attempts/$(starling job "$job" --json | jq -r .id)-1"; }

a_lock_that_a_dead_node_left_keeps_no_attempt_open() {
    local folder
    submit 'on_lost_contact: {grace: 40s}' <<<'[ ! -e /signals/began ] || exit 0; touch /signals/began; await never'
    eventually test -e /signals/began
    folder=$(folder)
    eventually test -e "$folder/started"
    systemctl kill --signal STOP starling-slurm
    trap 'systemctl kill --signal CONT starling-slurm' EXIT
    kill -KILL "$(jq .guard.pid "$folder/guarded")"
    systemd-run --collect -u site-lock --uid starling flock "/on/n2/${folder#/export/*/}/lock" sh -c 'touch /signals/locked; exec sleep 600'
    eventually test -e /signals/locked
    touch -d '1 hour ago' "$folder/alive"
    systemctl kill --signal CONT starling-slurm
    ends succeeded 2
}

a_running_job_survives_an_upgrade() {
    submit 'on_lost_contact: {grace: 10m}' <<<'touch /signals/began; await upgraded; $STARLING_BIN --version'
    eventually test -e /signals/began
    systemctl stop starling-slurm
    echo >>/mnt/starling
    systemctl start starling-slurm
    eventually starling clusters
    # The guard must read its own code from the server again.
    echo 3 >/proc/sys/vm/drop_caches
    touch /signals/upgraded
    ends succeeded 1
}

real_users_run_where_there_are_acls() {
    local up=(starling up --backend slurm --config /tmp/users.toml --state "$STARLING_STATE")
    systemctl stop starling-slurm
    printf '%s\n' 'submit_as = "sudo"' 'tenants.default.user = "ada"' | cat /etc/starling/starling.toml - >/tmp/users.toml
    if [[ $version != 3 ]]; then
        fails timeout 120 runuser -u starling -- "${up[@]}" 2>&1 | grep 'POSIX ACLs'
        return
    fi
    useradd --create-home ada
    printf '%s\n' 'Defaults:starling env_keep += SLURM_CONF' 'starling ALL=(ada) NOPASSWD: /usr/bin/sbatch, /usr/bin/scancel' >/etc/sudoers.d/starling
    systemd-run --collect -u site-peer --uid starling "${up[@]}"
    eventually starling clusters
    submit 'outputs: [name]' <<<'umask 077; whoami >name'
    ends succeeded 1
    starling get "$job" got
    same "$(<got/name)" ada
}

# With `local_lock=flock`, NFS treats the two kinds of lock as GPFS does.
a_second_login_node_cannot_use_the_state_folder() {
    local up=(starling up --listen 127.0.0.1:0 --state)
    systemctl stop starling-slurm
    mount --mkdir -t nfs -o "nosharecache,local_lock=flock,vers=$version" "127.0.0.1:/export/$version" /on/gpfs
    systemd-run --collect -u site-first --uid starling "${up[@]}" /on/n1/state
    eventually runuser -u starling -- starling clusters --state /on/n1/state
    fails timeout 120 runuser -u starling -- "${up[@]}" /on/gpfs/state 2>&1 | tee said
    grep "pid $(systemctl show --value -p MainPID site-first)" said
}
