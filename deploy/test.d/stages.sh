# shellcheck shell=bash disable=SC2154  # deploy/test sets $logs and $target, and attempt sets $stage
# The stages of deploy/test. Each runs with `set -e`, so its first failing command fails it.

# The first of the fresh seeds. The gate's seeds are far below it.
seed=${STARLING_SEED:-$((1000000 + RANDOM * 32768 + RANDOM))}

# ---- Preparation

stage_toolchain() {
    command -v cargo >/dev/null || fail "Rust 1.100 or newer is needed: see https://rustup.rs"
    hash cc git || fail "a C compiler and Git are needed. On Debian, install gcc, libc6-dev and git."
    if ! cargo fmt --version >/dev/null 2>&1 || ! cargo clippy --version >/dev/null 2>&1; then
        rustup component add rustfmt clippy
    fi
    cargo --version
    cargo fetch --locked
}

stage_packages() {
    local missing=() pair
    # PROGRAM:PACKAGE. The tests start their own Slurm, Prometheus and podman, and use no system service.
    for pair in cc:gcc strip:binutils awk:mawk jq:jq pgrep:procps mount:mount ip:iproute2 tinyproxy:tinyproxy-bin openssl:openssl \
        /usr/bin/python3:python3 shellcheck:shellcheck systemd-analyze:systemd promtool:prometheus chromium:chromium \
        chromedriver:chromium-driver podman:podman runc:runc busybox:busybox-static slurmctld:slurmctld slurmd:slurmd \
        sbatch:slurm-client slurmrestd:slurmrestd munged:munge curl:curl docker-registry:docker-registry skopeo:skopeo \
        sudo:sudo prometheus-alertmanager:prometheus-alertmanager dpkg-shlibdeps:dpkg-dev ssh:openssh-client rsync:rsync \
        mkfs.ext4:e2fsprogs make:make; do
        PATH=$PATH:/usr/sbin command -v "${pair%:*}" >/dev/null || missing+=("${pair#*:}")
    done
    command -v cc >/dev/null || missing+=(libc6-dev)
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
    compgen -G '/usr/lib/*/slurm*/auth_jwt.so' >/dev/null || missing+=(slurm-wlm-jwt-plugin)
    if ((${#missing[@]})); then install_packages "${missing[@]}"; fi
    install_minio
    install_provider
    stage_toolchain
}

# Debian has no MinIO. Without micromamba, the tests of object storage report that they were skipped.
install_minio() {
    if [[ -x $STARLING_MINIO ]] || ! command -v micromamba >/dev/null; then return; fi
    rm -rf "${STARLING_MINIO%/bin/minio}"
    micromamba create -q -y -p "${STARLING_MINIO%/bin/minio}" -c conda-forge "minio-server=$minio_version"
}

# The identity provider of the single sign-on tests. Debian 12's Node.js is too old for it, so conda-forge's is used if
# the system has none of version 26 or later. Without either, those tests report that they were skipped.
install_provider() {
    local source=simulations/real/system/provider folder=$STARLING_OIDC_PROVIDER
    local PATH=$folder/node/bin:$PATH
    if ! command -v npm >/dev/null || ! node -e 'process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)'; then
        command -v micromamba >/dev/null || return 0
        rm -rf "$folder/node"
        micromamba create -q -y -p "$folder/node" -c conda-forge nodejs=26
        hash -r
    fi
    if cmp -s "$source/package-lock.json" "$folder/installed.json"; then return; fi
    mkdir -p "$folder"
    cp "$source/package.json" "$source/package-lock.json" "$folder"
    (cd "$folder" && npm ci --ignore-scripts --no-audit --no-fund --no-update-notifier)
    cp "$source/package-lock.json" "$folder/installed.json"
}

install_packages() {
    if [[ $(id -u) != 0 ]] || ! command -v apt-get >/dev/null; then
        fail "these Debian packages are missing. Run this as root on a disposable Debian machine, which installs them: $*"
    fi
    DEBIAN_FRONTEND=noninteractive apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@"
}

# Where no cluster can run, the stage `kubernetes` reports its scenarios as skipped, with the reason.
stage_kubernetes_tools() {
    if simulations/real/kubernetes/cluster.sh check; then simulations/real/kubernetes/cluster.sh fetch; fi
}

# Every target except the simulator's. The benchmarks and examples are built for their lints.
stage_compile() { build_programs product programs; }

# The binary of the released commit, for the rolling upgrade.
stage_baseline() {
    deploy/build-baseline
    [[ $(git show "$(<deploy/baseline):Cargo.toml" | grep '^version = ') != "$(grep '^version = ' Cargo.toml)" ]] ||
        fail "this version has been released: raise it in Cargo.toml and deploy/helm/Chart.yaml"
}

# ---- Static checks

stage_format() { cargo fmt --all --check; }

# Clippy has compiled the targets, so this only looks at what it said. `quick` builds the simulator only if it changed.
stage_lint() {
    [[ -e $logs/programs ]] || stage_compile
    [[ -e $logs/optimised || -v touched ]] || stage_build
    ! grep -h '' "$logs"/*.warnings || fail "Clippy or the compiler gave the warnings above"
}

stage_docs() {
    RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps
    stage_site
}

# Builds both books as one site, and checks its links. mdBook only warns of text that it takes for an HTML tag and hides.
stage_site() {
    local version=0.5.2 program book said
    program=$(command -v mdbook || realpath -m "$target/mdbook-$version/bin/mdbook")
    if [[ ! -x $program ]]; then
        command -v micromamba >/dev/null || { skip "mdbook is not installed (cargo install mdbook)"; return; }
        micromamba create -q -y -p "${program%/bin/mdbook}" -c conda-forge "mdbook=$version"
    fi
    # The user's book comes first, because building it empties the folder that holds the other.
    for book in docs docs/development; do
        said=$("$program" build "$book" 2>&1) || fail "$said"
        [[ $said != *WARN* ]] || fail "$said"
    done
    python3 -B deploy/test.d/site_links.py target/book
}

stage_scripts() {
    deploy/test.d/self-test.sh
    command -v shellcheck >/dev/null || { skip "shellcheck is not installed"; return; }
    local scripts
    mapfile -t scripts < <({
        find .ci deploy simulations -type f -name '*.sh'
        grep -rlIE '^#!/.*[/ ](ba)?sh$' .ci deploy simulations --exclude='*.rs' --exclude='*.py'
    } | sort -u)
    shellcheck --external-sources "${scripts[@]}"
}

# The frameworks are not installed for this, so calls into them are not type-checked.
stage_python_lint() {
    local tools files file
    tools=$(python_tools python-lint)
    mapfile -t files < <(find benches deploy docs simulations src -name '*.py' -not -path '*/target/*' | sort)
    "$tools/bin/ruff" check --no-cache "${files[@]}"
    "$tools/bin/mypy" --cache-dir "$tools/strict-cache" --no-error-summary --strict src/interfaces/python/starling_mesh
    # One at a time, because several scripts have the same name.
    for file in "${files[@]}"; do
        [[ $file != src/interfaces/python/starling_mesh/* ]] || continue
        "$tools/bin/mypy" --cache-dir "$tools/cache" --no-error-summary --ignore-missing-imports "$file"
    done
}

# Checks the dependencies' licences and sources against .deny.toml.
stage_dependencies() { deny licenses bans sources; }

# Looks the dependencies up in the RustSec database, which is fetched from GitHub.
stage_advisories() { deny advisories; }

deny() {
    local version=0.19.0 program
    program=$(command -v cargo-deny || realpath -m "$target/cargo-deny-$version/bin/cargo-deny")
    if [[ ! -x $program ]]; then
        command -v micromamba >/dev/null || { skip "cargo-deny is not installed (cargo install cargo-deny)"; return; }
        micromamba create -q -y -p "${program%/bin/cargo-deny}" -c conda-forge "cargo-deny=$version"
    fi
    "$program" --locked check "$@"
}

# Checks the alert rules and tries them on made-up series.
stage_alerts() {
    command -v promtool >/dev/null || { skip "promtool is not installed (Debian's prometheus)"; return; }
    promtool check rules deploy/prometheus/rules.yml
    promtool test rules deploy/prometheus/rules_test.yml
}

# Checks the systemd units, with a program that exists in place of ours, and how much they expose.
stage_units() {
    command -v systemd-analyze >/dev/null || { skip "systemd-analyze is not installed (Debian's systemd)"; return; }
    local folder=$logs/units unit said
    mkdir -p "$folder"
    for unit in deploy/*.service; do
        sed 's#^ExecStart=/usr/local/bin/starling #ExecStart=/bin/true #' "$unit" >"$folder/${unit##*/}"
    done
    if ! said=$(systemd-analyze verify "$folder"/*.service 2>&1) || [[ -n $said ]]; then fail "systemd-analyze verify: $said"; fi
    # No user's program runs under the Slurm peer, so its unit must expose little.
    systemd-analyze security --offline=true --threshold=30 "$folder/starling-slurm.service" | tail -n 1
    systemd-analyze security --offline=true "$folder/starling.service" | tail -n 1
}

# ---- Test programs

# Most tests wait for real time, so more run at once than there are cores.
tests_at_once=$(($(nproc) > 4 ? 12 : 3 * $(nproc)))

# Every test program that has no stage of its own, so a new one needs no change here.
stage_ordinary() {
    [[ -e $logs/programs ]] || stage_compile
    run_listed programs is_ordinary --jobs "$tests_at_once" --part "$part"
}

is_system() { [[ $1 == system ]]; }

stage_system() {
    local list=programs
    [[ -e $logs/$list ]] || { list=programs-system && build_programs named "$list" --test system; }
    if [[ $part != basic ]]; then
        STARLING_PREVIOUS=$(deploy/build-baseline)
        export STARLING_PREVIOUS
    fi
    run_listed "$list" is_system --jobs "$tests_at_once" --part "$part"
}

# The job runs as a tenant's user, who may not be able to enter the checkout.
stage_notebooks() {
    local tools code=0
    tools=$(mktemp -d /var/cache/starling-notebooks.XXXXXX 2>/dev/null || mktemp -d "$(realpath "$target")/notebooks.XXXXXX")
    chmod 755 "$tools"
    /usr/bin/python3 -m venv "$tools" &&
        "$tools/bin/pip" install --quiet --no-compile --requirement deploy/test.d/notebooks-requirements.txt &&
        (STARLING_NOTEBOOK_PYTHON=$tools/bin/python suite system --ignored enter::tools::) || code=$?
    rm -rf "$tools"
    return "$code"
}

# The manual's federated training. Jobs inherit their peers' PATH.
stage_flower() {
    local tools
    tools=$(python_tools flower)
    PATH=$tools/bin:$PATH suite system --ignored flower::
}

# The manual's Ray job. Jobs inherit their agents' PATH.
stage_ray() {
    local tools
    tools=$(python_tools ray)
    PATH=$tools/bin:$PATH suite system --ignored ray::
}

# Follows the README and the guides as a reader would.
stage_guides() {
    local code=0
    [[ -n ${STARLING_BINARY:-} || -e $logs/programs ]] || stage_compile
    "$python" -B simulations/real/guides/run.py "${STARLING_BINARY:-$target/debug/starling}" "$@" || code=$?
    tally guides <"$logs/$stage.log"
    grep '^untested: ' "$logs/$stage.log" >>"$logs/$stage.shown" || true
    return "$code"
}
stage_guides_long() { stage_guides --long; }

stage_smoke() { suite system one_peer:: three_peers::; }
stage_faults() {
    suite chaos
    [[ -e $logs/programs ]] || stage_compile
    # Both mostly wait for leases, and neither has a bound on its times.
    # The seed 5 cuts the agent's power only once, since each such cut costs a grace period.
    disk_faults 'submitted > 0' --frozen-disk &
    local code=0
    power_cuts 5 3 || code=$?
    wait $! && return "$code"
}
stage_faults_long() {
    suite chaos --ignored
    suite local_backend --ignored servers:: paused::
    suite system --ignored volumes:: whole_snapshots::
}

# bench CONDITION SCRIPT ARGUMENT...: `expect` with a benchmark, which also fails if it sees a job lost or run twice.
bench() {
    if ! { [[ $(id -u) == 0 ]] && unshare --pid --net --fork true; }; then
        skip "benches/$2 needs root and namespaces"
        return
    fi
    [[ -e $logs/programs ]] || stage_compile
    expect "$1" env "STARLING_BINARY=${STARLING_BINARY:-$target/debug/starling}" "$python" -B "benches/$2" "${@:3}" --json
}

# One search through all of /proc would take two reads for each of the other processes.
stage_load() {
    bench 'log_lines_per_second > 0 and samples_per_second > 0 and restart_restarted_jobs == 0' \
        scale.py --machines 14 --jobs 40 --seconds 6 --only steady views restart &
    local code=0
    bench '0 < most_reads_for_a_pause < 2 * 2500' overload.py --jobs 10 --others 2500 --grace 12 --seconds 0 || code=$?
    wait $! && return "$code"
}
stage_load_long() {
    bench 'answer_after_thaw_s > 0' overload.py --jobs 300 --seconds 0
    bench 'rack_jobs > 0 and failover_last_s > 0' scale.py --machines 40 --jobs 300 --seconds 10
}

stage_rent() {
    [[ -e $logs/programs ]] || stage_compile
    suite starling_core --ignored rent::
}
stage_proxy() { suite system --ignored proxied::; }
stage_reflinks() {
    command -v mkfs.xfs >/dev/null || install_packages xfsprogs
    suite system --ignored reflinks::
}
stage_slurm() { suite slurm --run; }
stage_kubernetes() { suite kubernetes --run; }
stage_kubernetes_long() {
    suite kubernetes --run --ignored --skip pytorch:: --skip image_volumes::
    IMAGE_VOLUMES=1 suite kubernetes --run --ignored image_volumes::
}

# Slurm's scenarios also run as other users than root, who may not be able to enter the checkout or root's home.
slurm_tools=/var/cache/starling-tests

# Debian 12 has no Apptainer. Without micromamba, its scenario reports that it was skipped.
stage_slurm_long() {
    local version=1.4.5
    local program=${STARLING_APPTAINER:-$slurm_tools/apptainer-$version/bin/apptainer}
    if [[ ! -x $program && $(id -u) == 0 ]] && command -v micromamba >/dev/null; then
        (umask 022 && micromamba create -q -y -p "${program%/bin/apptainer}" -c conda-forge "apptainer=$version")
    fi
    if [[ -x $program ]]; then export STARLING_APPTAINER=$program; fi
    if [[ $(id -u) == 0 ]] && ! hash slurmdbd mariadbd my_print_defaults 2>/dev/null; then
        install_packages slurmdbd mariadb-server-core mariadb-client-core
    fi
    suite slurm --run --ignored
}

# The gate's Slurm scenarios on a current Slurm. STARLING_SCENARIOS may name some of them.
stage_slurm_current() {
    [[ $(id -u) == 0 ]] || { skip "Slurm's scenarios need root"; return; }
    local scenarios
    read -ra scenarios <<<"${STARLING_SCENARIOS:-}"
    command -v patchelf >/dev/null || install_packages patchelf
    export STARLING_SLURM=$slurm_tools/slurm
    (umask 022 && deploy/install-current-slurm "$STARLING_SLURM")
    local -x PATH=$STARLING_SLURM/bin:$PATH
    show "$(slurmctld -V)"
    suite slurm --run "${scenarios[@]}"
    # What Slurm does with a preempted job depends on its version.
    ((${#scenarios[@]})) || suite slurm --run --ignored interruptions
}

# PyTorch comes from conda-forge, as Kubernetes does, because PyPI's build for Linux brings gigabytes of CUDA libraries.
pytorch_version=2.13
pytorch=${STARLING_PYTORCH:-${XDG_CACHE_HOME:-$HOME/.cache}/starling/pytorch-$pytorch_version}

# with_frameworks COMMAND...: installs PyTorch and three virtual environments that share it, and runs the command.
with_frameworks() {
    local name
    if ! "$pytorch/bin/python" -c 'import torch' 2>/dev/null; then
        command -v micromamba >/dev/null || {
            skip "PyTorch is installed with micromamba, which is missing: see https://mamba.readthedocs.io"
            return
        }
        micromamba create -q -y -p "$pytorch" -c conda-forge "pytorch=$pytorch_version.*=cpu_generic*" python=3.12
    fi
    for name in frameworks libraries transformers-4; do
        "$pytorch/bin/python" -m venv --system-site-packages --without-pip "$pytorch/venvs/$name"
        "$pytorch/venvs/$name/bin/python" -m pip install --quiet --no-compile \
            --requirement "deploy/test.d/$name-requirements.txt"
    done
    # The test of uv serves this wheel from an index of its own.
    "$pytorch/bin/python" -m pip download --quiet --only-binary :all: --dest "$pytorch/venvs/frameworks/wheels" numpy==2.5.4
    STARLING_PYTORCH=$pytorch "$@"
}

# Takes the manual's examples for Trainer, Lightning and Hydra, and programs that save with other libraries, through a
# crash, a move and a killed cluster. It also runs the differential test with real frameworks.
stage_frameworks() { STARLING_DIFFERENTIAL_SEED=$seed with_frameworks suite frameworks --ignored --test-threads 1; }

stage_differential_fresh() {
    local number
    for number in 0 1 2 3 4; do STARLING_DIFFERENTIAL_SEED=$((seed + number)) suite system differential::; done
}

# The same with imitations of the frameworks. They mostly wait, so all run at once.
stage_imitations() { suite frameworks --test-threads 3; }

# Moves real training runs over all three backends.
stage_pytorch() {
    local why
    why=$(simulations/real/kubernetes/cluster.sh check 2>&1) || { skip "${why#error: }"; return; }
    with_frameworks suite kubernetes --run --ignored pytorch::
}

# Builds the binary of deploy/Containerfile, and runs it as a peer and as the guard in jobs' images.
stage_static() {
    local triple
    triple=$(uname -m)-unknown-linux-musl
    command -v musl-gcc >/dev/null || install_packages musl-tools
    rustc --print target-libdir --target "$triple" | xargs test -d || rustup target add "$triple"
    cargo build --locked --profile dist --bin starling --target "$triple"
    STARLING_STATIC=$(realpath "$target/$triple/dist/starling")
    export STARLING_STATIC
    suite system peer_image::
    suite kubernetes --run containers:: deploy::the_image
}

# Runs each parser under libFuzzer for a bounded time. The corpus grows from run to run.
stage_fuzz() {
    local work corpus profile=()
    [[ ${STARLING_PROFILE:-} != dev ]] || profile=(--dev)
    work=$(realpath -m "$target/fuzz")
    command -v g++ >/dev/null || install_packages g++
    PATH=$PATH:$work/bin
    command -v cargo-fuzz >/dev/null || cargo install --locked --debug --root "$work" cargo-fuzz
    STARLING_WRITE_CORPUS=$work/corpus suite parsers
    # The same versions of the dependencies as the product has.
    cp Cargo.lock simulations/checks/fuzz/
    for corpus in "$work"/corpus/*; do
        show "fuzzing ${corpus##*/}"
        # The project has no unsafe code, so no sanitizer is needed, and stable Rust will do.
        STARLING_PARSER=${corpus##*/} cargo fuzz run --fuzz-dir simulations/checks/fuzz --target-dir "$work" --sanitizer none \
            "${profile[@]}" parsers "$corpus" -- -max_total_time="${STARLING_FUZZ_SECONDS:-60}" -timeout=10 -rss_limit_mb=1024
    done
}

# ---- The simulator

# The simulator's package. Its tests only compute, so they are optimised and no load can fail them.
simulator=starling-sim

# Optimises our own crates, and keeps their overflow checks. The dependencies are those that `compile` built.
stage_build() {
    # Debug assertions decode every record a second time, which only the long run can afford.
    local assertions=false
    if among simulation-fresh "${asked[*]}"; then assertions=true; fi
    local optimised=(--config profile.dev.opt-level=2 --config profile.dev.codegen-units=1
        --config "profile.dev.debug-assertions=$assertions")
    build_programs simulator optimised "${optimised[@]}"
    # Seeds spend their time in starling-world, so the command around it needs no optimisation.
    build_programs named command "${optimised[@]}" --config "profile.dev.package.$simulator.opt-level=0" --example simulate
    # A copy, because a plain `cargo test` puts an unoptimised one at the same path.
    cp "$target/debug/examples/simulate" "$logs/simulate"
}

# The simulator's and the models' tests, which include the planted bugs.
stage_pure() {
    [[ -e $logs/optimised ]] || stage_build
    run_listed optimised true --jobs "$(nproc)"
}

# holds CONDITION JSON: the condition is Python, and its variables are the fields of the JSON object.
holds() { python3 -c 'import json, sys; sys.exit(eval(f"({sys.argv[1]})", json.loads(sys.argv[2])) is not True)' "$@"; }

# expect CONDITION COMMAND...: runs a command whose last line is a JSON summary, of which the condition must hold.
expect() {
    local summary output=$logs/$stage.$BASHPID.output
    echo "Running ${*:2}"
    "${@:2}" | tee "$output"
    summary=$(tail -n 1 "$output")
    show "$(cut -c1-200 <<<"$summary")"
    holds "$1" "$summary" || fail "this does not hold: $1"
}

# seeds CONDITION FIRST COUNT [OPTION...]: the seeds must also have done something, and every history must be decided.
seeds() {
    local check="seeds == $3 and violations == 0 and histories_undecided == 0 and faults > $3 and succeeded > $3"
    [[ -e $logs/optimised ]] || stage_build
    show "simulate seeds --seed $2 --count $3 ${*:4}"
    expect "$check and $1" "$logs/simulate" seeds --seed "$2" --count "$3" "${@:4}" --json
}

# mixed_seeds FIRST COUNT: every pair of features must meet. The longest queue is too costly to be drawn.
mixed_seeds() {
    seeds 'min(pairs.values()) > 0 and faults_by_kind["relocation"] > 5 and faults_by_kind["resumption"] > 100' "$1" "$2"
    seeds True 16 1 --only --queue --keys
}

stage_simulation_short() { seeds True 1 100; }
stage_simulation() { mixed_seeds 1 700; }
stage_simulation_fresh() { mixed_seeds "$seed" 20000; }

# ---- The binary's own demonstrations

jobs_hold='submitted > 0 and succeeded == submitted and lost == 0 and run_twice == 0'

# starling CONDITION ARGUMENT...: `expect` with the binary under test.
starling() {
    [[ -e $logs/programs ]] || stage_compile
    expect "$jobs_hold and $1" "$target/debug/starling" "${@:2}" --json
}

# A peer is killed half way, so a job moves, and so do the requests of a service.
stage_demo() {
    starling 'moved >= 1' demo
    expect 'sum(after["served"].values()) > 0 and after["failed"] == 0' "$target/debug/starling" demo --scenario serve --json
}

# Waiting is a part of a job's time. Every cluster is between idle and full, and not all are idle.
replay_holds='wait_s_mean >= 0 and completion_s_mean > wait_s_mean
    and all(0 <= utilisation[cluster] <= 1 for cluster in ("c1", "c2", "c3")) and sum(utilisation.values()) > 0'
stage_replay() { starling "$replay_holds" replay generated --clusters 3 --limit 60 --speed 20000; }

# chaos SEED MINUTES
chaos() {
    if ! { [[ $(id -u) == 0 ]] && ip netns add "starling-test-$$" && ip netns del "starling-test-$$"; }; then
        skip "starling chaos needs root and network namespaces"
        return
    fi
    show "starling chaos --seed $1 --minutes $2"
    starling 'violations == 0 and overlaps == 0 and faults >= 5' chaos --seed "$1" --minutes "$2"
}

stage_chaos() { chaos 1 1; }
stage_chaos_fresh() { chaos "$seed" 10; }

# disk_faults CONDITION ARGUMENT...
disk_faults() {
    if ! { [[ $(id -u) == 0 ]] && losetup --find >/dev/null && unshare --mount --net true; }; then
        skip "starling chaos ${*:2} needs root, namespaces and a loop device"
        return
    fi
    [[ -e $logs/programs ]] || stage_compile
    show "starling chaos ${*:2}"
    expect "violations == 0 and $1" "$target/debug/starling" chaos "${@:2}" --json
}

# power_cuts SEED COUNT
power_cuts() { disk_faults 'interrupted > 0 and exact > 0' --seed "$1" --power-cuts "$2"; }
stage_chaos_power() { power_cuts "$seed" 70; }

stage_chaos_storage() {
    if ! { [[ $(id -u) == 0 ]] && unshare --mount true; }; then
        skip "starling chaos --storage needs root and the right to mount"
        return
    fi
    [[ -e $logs/programs ]] || stage_compile
    show "starling chaos --storage --peers 4 --seed $seed"
    expect 'violations == 0 and peers_replaced == 4 and min(bits_flipped, greedy_refusals, fetched, restored) > 0' \
        "$target/debug/starling" chaos --storage --peers 4 --seed "$seed" --json
}
