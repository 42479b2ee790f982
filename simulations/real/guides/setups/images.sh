# shellcheck shell=bash
# The sandbox has neither a container runtime nor a registry.
save /etc/starling/berlin.toml <<'END'
local.container_runtime = "/bin/true"
nodes = [{name = "a", gpu = "H100", gpus = 8, cpus = 64, memory = "1T"}]
END
peer berlin --backend local
project
#: terse
#: file image: docker.io => job.yaml
#: after image: docker.io
prints 'could start it now: berlin' starling submit --dry-run job.yaml
#: covered image prefetch => simulations/real/system/images.rs a_job_keeps_the_digest_of_its_submit_and_the_image_comes_through_the_mirror_while_it_queues
#: file [registries.mirrors] => mirror.toml
#: after [registries.mirrors]
quietly starling config check mirror.toml
