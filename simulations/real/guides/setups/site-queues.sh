# shellcheck shell=bash
# The sandbox has no busy site, so these commands only show that they work. two-slurm-accounts.sh has real queues.
peer north
project evaluate.py
quietly starling run --name train -- python3 train.py
#: covered --name train => simulations/real/slurm/queues.rs a_job_keeps_its_places_and_runs_once_where_room_comes_first
#: file keep_queuing = false => forbid.toml
#: after keep_queuing = false
quietly starling config check forbid.toml
#: after --name local
for name in week local; do quietly starling wait "$name"; done
