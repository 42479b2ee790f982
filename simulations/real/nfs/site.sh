# shellcheck shell=bash
# A Slurm site in one guest. The login node and the nodes n1 and n2 each see /shared through an NFS mount of their own.

machines=(login n1 n2)

set_up() {
    local at
    ln -s /mnt/starling /usr/local/bin/starling
    cp /mnt/starling-slurm.service /etc/systemd/system
    useradd --system --user-group --create-home starling
    mkdir -m 777 /export /shared /signals /etc/starling
    # await NAME: lets a job wait for the test, or for another rank, without touching NFS.
    install /dev/stdin /usr/local/bin/await <<'SCRIPT'
#!/bin/sh
until [ -e "/signals/$1" ]; do sleep 1; done
SCRIPT
    for at in "${!machines[@]}"; do
        ip netns add "${machines[at]}"
        ip link add "to-${machines[at]}" type veth peer name eth0 netns "${machines[at]}"
        ip address add "192.0.2.$((4 * at + 1))/30" dev "to-${machines[at]}"
        ip link set "to-${machines[at]}" up
        ip -n "${machines[at]}" address add "192.0.2.$((4 * at + 2))/30" dev eth0
        ip -n "${machines[at]}" link set eth0 up
    done
    echo '/export -rw,no_subtree_check,fsid=7 127.0.0.1 192.0.2.0/24' >/etc/exports
    printf '[nfsd]\ngrace-time=10\n' >/etc/nfs.conf
    cat >/etc/slurm/slurm.conf <<CONF
ClusterName=site
SlurmctldHost=guest(127.0.0.1)
StateSaveLocation=/var/spool/slurm
SlurmdSpoolDir=/var/spool/slurm-%n
SlurmdPidFile=/run/slurmd-%n.pid
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
SelectTypeParameters=CR_Core
SchedulerParameters=batch_sched_delay=0
MessageTimeout=60
NodeName=n1 NodeHostname=guest NodeAddr=127.0.0.1 Port=7001 CPUs=8 RealMemory=1000
NodeName=n2 NodeHostname=guest NodeAddr=127.0.0.1 Port=7002 CPUs=8 RealMemory=1000
PartitionName=main Nodes=ALL Default=YES State=UP
CONF
    echo CgroupPlugin=disabled >/etc/slurm/cgroup.conf
    cat >/etc/starling/starling.toml <<CONF
listen = "127.0.0.1:0"
[slurm]
shared = "/shared/starling"
guard_listen = "127.0.0.1:0"
guard_host = "127.0.0.1"
CONF
    systemctl mask nfs-idmapd
    systemctl start nfs-server rpc-statd munge
}

# start_site VERSION: the caches last an hour, so whatever relies on their expiry fails.
start_site() {
    local options=nosharecache,actimeo=3600,vers=$1 at machine
    mkdir -m 777 "/export/$1"
    for at in "${!machines[@]}"; do
        machine=${machines[at]}
        mkdir -p "/on/$machine"
        if [[ $1 == 3 ]]; then
            mount -t nfs -o "$options" "127.0.0.1:/export/$1" "/on/$machine"
        else
            # Without a name and a network of its own, each mount would be the same client and keep its delegations.
            nsenter --net="/run/netns/$machine" unshare --uts sh -c \
                "hostname $machine && mount -t nfs -o $options 192.0.2.$((4 * at + 1)):/export/$1 /on/$machine"
        fi
    done
    mount --bind --make-private /on/login /shared
    rm -rf "$STARLING_STATE" /var/spool/slurm*
    systemd-run --collect -u site-controller slurmctld -D
    for machine in n1 n2; do
        systemd-run --collect -u "site-$machine" unshare --mount sh -c "mount --bind /on/$machine /shared && exec slurmd -D -N $machine"
    done
    eventually sh -c 'sinfo -h -t idle -o %D | grep -x 2'
    systemctl start starling-slurm
    eventually starling clusters
}
