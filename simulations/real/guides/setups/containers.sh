# shellcheck shell=bash
# No container runtime works in the sandbox.
#: covered apt install podman => simulations/real/host/machine.sh set_up_podman
#: covered container_runtime => simulations/real/host/machine.sh set_up_docker
#: covered container_options => simulations/real/system/images.rs a_plain_job_has_its_folder_its_threads_and_its_notice_in_a_container
#: terse
