# shellcheck shell=bash
peer berlin
project
#: exits starling wait train => 7
#: after starling wait train
prints "train +incomplete" starling jobs
#: file output_bytes => limits.toml
#: after output_bytes
quietly starling config check limits.toml
#: covered --unsynced => simulations/real/local/reboots.rs a_power_cut_at_the_peer_loses_what_a_lost_cluster_does
