# shellcheck shell=bash
# The sandbox has no GPU, and no cgroup in which requests could be enforced.
#: background CUDA_VISIBLE_DEVICES=2,3
#: after CUDA_VISIBLE_DEVICES=2,3
eventually alive starling cluster list
#: covered enforce_requests => simulations/real/host/scenarios.sh a_job_that_exceeds_its_memory_fails_alone
#: file mode = "required" => /etc/starling/berlin.toml
#: after mode = "required"
peer berlin
#: file read_only_paths => /etc/starling/berlin.toml
#: after read_only_paths
mkdir -p /scratch/speech /datasets /home/starling/miniconda3
peer berlin
quietly starling user add ada --tenant vision
prints '^vision$' starling run --tenant vision --follow -- sh -ec 'touch /scratch/vision/a; ! test -w /datasets; ! test -e /scratch/speech && ls /scratch'
