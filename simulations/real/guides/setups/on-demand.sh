# shellcheck shell=bash
# The provider's machines are agents on this machine.
save /etc/starling/provider.sh <<'END'
#!/bin/sh
machine=/var/lib/provider/${STARLING_NODE:-}
case $1 in
start)
    mkdir -p "$machine"
    setsid starling agent --name "$STARLING_NODE" --state-dir "$machine/state" --virtual-gpus H100:8 >"$machine/log" 2>&1 &
    echo $! >"$machine/pid"
    ;;
stop) [ ! -e "$machine/pid" ] || { kill "$(cat "$machine/pid")"; rm -r "$machine"; } ;;
list) ls /var/lib/provider ;;
esac
END
chmod +x /etc/starling/provider.sh
mkdir /var/lib/provider
project
#: file [node_pools.h100] => /etc/starling/berlin.toml
#: after [node_pools.h100]
peer berlin --backend machines
eventually 'on demand' starling cluster list
#: untested [node_pools.spot] => it needs an account at Amazon EC2
#: covered [node_pools.site] => simulations/real/slurm/no_daemon.rs a_job_crosses_from_one_agents_batch_job_to_the_next
#: file pool/h100 => job.yaml
#: after pool/h100
quietly starling submit --wait job.yaml
