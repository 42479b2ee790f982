# shellcheck shell=bash disable=SC2154  # deploy/test sets $logs and $target, and stages.sh sets $jobs_hold
# The stages that use Starling from outside the checkout: installed, packaged, and through a generated client.

# The cargo profile of the stages `install` and `deb`. With `dev` they skip the optimised build.
export STARLING_PROFILE=${STARLING_PROFILE:-release}

# demo_outside BINARY: runs the demo in an empty folder, with an empty home.
demo_outside() {
    local folder
    folder=$(mktemp -d "$logs/home.XXXXXX")
    expect "$jobs_hold and moved >= 1" env --chdir "$folder" HOME="$folder" "$1" demo --json
}

# has_supervisor BINARY: the small supervisor lies beside it, and a peer would use it.
has_supervisor() {
    [[ $("$1-supervisor" --version) == "$("$1" --version)" && $(stat -c %u:%g:%a "$1-supervisor") == "$(stat -c %u:%g:%a "$1")" ]] ||
        fail "$1 lacks a starling-supervisor of the same version, owner and mode"
}

# Installs the last commit, not the working tree. The shared target folder saves compiling the dependencies again.
stage_install() {
    cargo install --locked --git "file://$PWD" --rev "$(git rev-parse HEAD)" starling \
        --profile "$STARLING_PROFILE" --root "$logs/installed" --target-dir "$target"
    has_supervisor "$logs/installed/bin/starling"
    demo_outside "$logs/installed/bin/starling"
}

# Packages STARLING_BINARY, or else the binary of `install`, or else a new one. It unpacks the package and installs nothing.
stage_deb() {
    command -v dpkg-shlibdeps >/dev/null || { skip "dpkg-shlibdeps is not installed (Debian's dpkg-dev)"; return; }
    local root=$logs/unpacked binary=${STARLING_BINARY:-} package file
    if [[ -z $binary && -x $logs/installed/bin/starling ]]; then binary=$logs/installed/bin/starling; fi
    package=$(deploy/build-deb ${binary:+"$binary"})
    dpkg-deb --extract "$package" "$root"
    for file in bash-completion/completions/starling zsh/vendor-completions/_starling \
        fish/vendor_completions.d/starling.fish man/man1/starling.1.gz man/man1/starling-submit.1.gz; do
        [[ -s $root/usr/share/$file ]] || fail "the package lacks /usr/share/$file"
    done
    for file in starling starling-slurm starling-agent; do
        grep -q '^ExecStart=/usr/bin/starling ' "$root/usr/lib/systemd/system/$file.service" ||
            fail "$file.service does not start the packaged binary"
    done
    "$root/usr/bin/starling" config check "$root/usr/share/starling/starling.toml"
    [[ -n $binary && ! -e $binary-supervisor ]] || has_supervisor "$root/usr/bin/starling"
    demo_outside "$root/usr/bin/starling"
}

# in_guest FILL PACKAGE...: runs the stage's folder of simulations/real in a virtual machine, after `FILL FOLDER BINARY`
# has added to it. STARLING_SCENARIOS may name some of the scenarios.
in_guest() {
    [[ $(id -u) == 0 && $(uname -m) == x86_64 ]] || { skip "the virtual machine needs root on x86-64"; return; }
    PATH=$PATH:/usr/sbin hash debootstrap mkfs.ext4 dpkg-shlibdeps 2>/dev/null || install_packages debootstrap e2fsprogs dpkg-dev
    [[ -n ${STARLING_BINARY:-} || -e $logs/programs ]] || stage_compile
    local folder=$logs/guest-$stage code=0
    cp -r "simulations/real/$stage" "$folder"
    cp simulations/real/guest.sh "$folder"
    tr ' ' '|' <<<"${STARLING_SCENARIOS:-}" >"$folder/selected"
    "$1" "$folder" "${STARLING_BINARY:-$target/debug/starling}"
    deploy/virtual-machine "$folder" "${@:2}" || code=$?
    tally "$stage" <"$logs/$stage.log"
    return "$code"
}

add_slurm_peer() {
    cp deploy/starling-slurm.service "$1"
    install --strip "$2" "$1/starling"
    [[ ! -e $2-supervisor ]] || install --strip "$2-supervisor" "$1/starling-supervisor"
}

# package_release COMMIT FOLDER: a release is packaged by its own scripts.
package_release() {
    local released
    released=$(deploy/build-baseline "$1")
    git archive --prefix="$1/" "$1" deploy LICENSE | tar -x -C "$logs"
    CARGO_TARGET_DIR=$2 "$logs/$1/deploy/build-deb" "$released"
}

add_packages() {
    package_release "$second_release" "$1/second"
    package_release "$(<deploy/baseline)" "$1/old"
    CARGO_TARGET_DIR=$1/new deploy/build-deb "$2"
}

# Runs a peer and two Slurm nodes on NFS.
stage_nfs() { in_guest add_slurm_peer nfs-kernel-server slurmctld slurmd slurm-client munge jq sudo; }

# Installs and upgrades the Debian package, and runs jobs on the host, under podman and under Docker.
stage_host() {
    in_guest add_packages podman crun uidmap docker.io docker-cli docker-registry apparmor busybox-static jq sudo \
        ca-certificates openssh-client
}

# python_tools NAME: installs the packages of NAME-requirements.txt in a virtual environment, and prints its folder.
python_tools() {
    local tools
    tools=$(realpath -m "$target/$1-tools")
    [[ -x $tools/bin/pip ]] || python3 -m venv "$tools" >&2 || return
    "$tools/bin/pip" install --quiet --no-compile --requirement "deploy/test.d/$1-requirements.txt" >&2 && echo "$tools"
}

# with_python_tools NAME SCRIPT [ARGUMENT...]: runs a script with the binary under test as its first argument, in an
# environment that has the packages of NAME-requirements.txt.
with_python_tools() {
    local binary=${STARLING_BINARY:-$target/debug/starling} tools
    [[ -n ${STARLING_BINARY:-} || -e $logs/programs ]] || stage_compile
    tools=$(python_tools "$1")
    PATH=$tools/bin:$PATH python -B "deploy/test.d/$2" "$(realpath "$binary")" "${@:3}"
}

# Follows docs/reference/python-client.md against a real peer, and sends that peer GET requests generated from its schemas.
stage_python_client() { with_python_tools python python_client.py; }

# Real programs that drive Slurm use a mesh of three clusters through the shims.
stage_slurm_clients() { with_python_tools slurm-clients slurm_clients.py submitit dask; }
stage_parsl() { with_python_tools parsl slurm_clients.py parsl; }
stage_snakemake() { with_python_tools snakemake slurm_clients.py snakemake; }

# llama.cpp serves a real model, which OpenAI's client calls during a rolling update and while a cluster is killed.
# Then torchrun fine-tunes another on two agents, as docs/how-to/fine-tune.md does.
stage_real_model() {
    local version=9222
    local program=${STARLING_LLAMA_SERVER:-${XDG_CACHE_HOME:-$HOME/.cache}/starling/llama.cpp-$version/bin/llama-server}
    if [[ ! -x $program ]]; then
        [[ -z ${STARLING_LLAMA_SERVER:-} ]] || fail "STARLING_LLAMA_SERVER names no program: $program"
        command -v micromamba >/dev/null || {
            skip "llama.cpp is installed with micromamba, which is missing: see https://mamba.readthedocs.io"
            return
        }
        micromamba create -q -y -p "${program%/bin/llama-server}" -c conda-forge "llama.cpp=$version=cpu*"
    fi
    # The client of Hugging Face overflows epoll if it inherits a timeout of more than 24 days.
    export HF_HUB_ETAG_TIMEOUT=300
    with_python_tools real-model real_model.py "$program"
    with_frameworks with_python_tools real-model finetune.py
}

# Calls FastAPI, gRPC and Gradio during rolling updates, and counts the requests that a hung replica costs.
stage_real_servers() { with_python_tools real-servers real_servers.py; }
