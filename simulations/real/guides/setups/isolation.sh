# shellcheck shell=bash
# The sandbox has no cgroup in which requests could be enforced.
peer berlin
#: file mode = "required" => /etc/starling/berlin.toml
#: after mode = "required"
peer berlin
#: file read_only_paths => /etc/starling/berlin.toml
#: after read_only_paths
mkdir -p /scratch/speech /datasets /home/starling/miniconda3
peer berlin
quietly starling user add ada --tenant vision
prints '^vision$' starling run --tenant vision --follow -- sh -ec 'touch /scratch/vision/a; ! test -w /datasets; ! test -e /scratch/speech && ls /scratch'
#: covered enforce_requests => simulations/real/host/scenarios.sh a_job_that_exceeds_its_memory_fails_alone
#: covered sudo cp => simulations/real/host/scenarios.sh the_peer_has_its_apparmor_profile
