# shellcheck shell=bash
#: continues slurm
#: file account = "general" => ../accounts.toml
#: after account = "general"
pgrep -P "$(pgrep -x flock)" >/run/peers/hpc.pid
stop hpc
{ head -n 2 ~/starling.toml && sed '/^\[slurm\]/a shared = "/shared/starling"' ../accounts.toml; } >../accounts-too.toml
daemon hpc starling up --backend slurm --config ../accounts-too.toml --state-dir ~/starling-state
eventually '^berlin .*draining' starling --state-dir ~/starling-state cluster list
eventually '^hpc .*alive' starling cluster list
eventually 'could start' starling run --dry-run --tenant vision -- true
#: covered submit_as = "sudo" => simulations/real/slurm/real_users.rs by_sudo_users_are_kept_apart
#: covered NOPASSWD => simulations/real/slurm/real_users.rs by_sudo_users_are_kept_apart
#: slurm
#: long
