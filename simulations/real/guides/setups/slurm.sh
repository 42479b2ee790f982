# shellcheck shell=bash
# A real Slurm cluster of one node, whose daemons run as the reader.
needs munged slurmctld slurmd sbatch
echo '10.0.0.4 login1' >>/etc/hosts
echo 'root:x:0:0::/:/bin/sh' >>/etc/passwd
mkdir -p /run/munge /var/lib/slurm /var/lib/slurmd /shared/starling
head -c 1024 /dev/urandom | install -m 400 /dev/stdin /run/munge/key
save /etc/slurm/slurm.conf <<'END'
ClusterName=site
SlurmctldHost=laptop(127.0.0.1)
SlurmUser=reader
SlurmdUser=reader
StateSaveLocation=/var/lib/slurm
SlurmdSpoolDir=/var/lib/slurmd
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=100
SchedulerParameters=sched_interval=1,batch_sched_delay=0
NodeName=laptop NodeAddr=127.0.0.1 CPUs=8 RealMemory=64000
PartitionName=main Nodes=ALL Default=YES
END
echo CgroupPlugin=cgroup/v1 >/etc/slurm/cgroup.conf
daemon munge munged --foreground --force --key-file /run/munge/key --seed-file /run/munge/seed
eventually MUNGE munge -n
daemon slurmctld slurmctld -D
daemon slurmd slurmd -D
eventually idle sinfo
program module <<'END'
#!/bin/sh
[ "$*" = 'load cuda' ]
END
peer berlin
project
#: replace 0.0.0.0:7420 => 10.0.0.4:7420 --name hpc
#: replace LOGIN_NODE => login1
#: replace TOKEN@HOST:PORT => "$(starling peer token 2>/dev/null)@berlin.example.org"
#: background starling up --backend slurm --state-dir
#: after starling up --backend slurm --state-dir
echo $! >/run/peers/hpc.pid
#: before --account proj7
eventually '^hpc .*alive' starling cluster list
quietly starling cluster drain berlin
eventually 'could start' starling run --dry-run -- true
#: after --account proj7
prints Account=proj7 scontrol show job
#: file [Unit] => ~/.config/systemd/user/starling.service
#: after [Unit]
stop hpc
mv /shared/starling/state ~/starling-state
mkdir ~/bin
ln -s /usr/local/bin/starling ~/bin
printf '%s\n' 'name = "hpc"' 'listen = "10.0.0.4:7420"' 'slurm.shared = "/shared/starling"' >~/starling.toml
#: inline systemctl --user enable --now starling
#: after systemctl --user
eventually 'is up' cat /run/peers/starling.log
#: file * * * * * => ../crontab
#: after * * * * *
stop starling
daemon cron sh -c "$(cut -d' ' -f6- ../crontab)"
eventually 'is up' cat ~/starling.log
#: covered udp = false => simulations/real/slurm/no_daemon.rs a_job_runs_on_while_the_peers_successor_starts_on_another_host
#: covered ./slurm-peer.sh => simulations/real/slurm/no_daemon.rs a_job_runs_on_while_the_peers_successor_starts_on_another_host
#: covered image prefetch => simulations/real/slurm/images.rs images_run_through_apptainer
#: covered /usr/bin/enroot => src/execution/slurm/images/store_tests.rs enroot_runs_the_unpacked_image_with_the_jobs_folder_command_and_variables
#: covered slurm.jwt => simulations/real/slurm/rest.rs through_slurmrestd_with_a_token_over_tcp
#: slurm
#: long
