# shellcheck shell=bash disable=SC2154  # deploy/test sets $logs and $target, and stages.sh sets $jobs_hold
# The stages of the Python package and the release files.

# python_tests COMMAND...: runs the package's tests, and counts them.
python_tests() {
    local code=0
    "$@" || code=$?
    tally starling_mesh <"$logs/$stage.log"
    return "$code"
}

stage_python() {
    [[ -n ${STARLING_BINARY:-} || -e $logs/programs ]] || stage_compile
    # Without site packages, an installed wheel cannot take the place of the binary under test.
    STARLING_BIN=$(realpath "${STARLING_BINARY:-$target/debug/starling}") python_tests python3 -B -S src/interfaces/python/tests.py
}

# Uses the wheel as a newcomer would. STARLING_RELEASE names a folder of release files that exist.
stage_wheel() {
    local files home=$logs/newcomer platform version program
    platform=$(uname -m)-linux
    [[ -n ${STARLING_RELEASE:-} ]] || deploy/release "$platform${STARLING_BINARY:+=$STARLING_BINARY}"
    files=$(realpath "${STARLING_RELEASE:-$target/release-files}")
    (cd "$files" && sha256sum --check SHA256SUMS)

    # A PATH with the system's programs, except Rust and any other Starling.
    mkdir -p "$home/bin"
    ln -s /usr/bin/* "$home/bin"
    rm -f "$home"/bin/{cargo*,rust*,starling}
    python3 -m venv "$home/venv"
    local outside=(env --ignore-environment --chdir "$home" HOME="$home" PATH="$home/venv/bin:$home/bin")
    cp deploy/test.d/first_day.py docs/how-to/python.md src/interfaces/python/tests.py "$home"
    "${outside[@]}" python first_day.py "$files"/*manylinux*"$(uname -m)".whl | tee -a "$logs/$stage.shown"
    expect "$jobs_hold and moved >= 1" "${outside[@]}" starling demo --json
    # As in a notebook, the environment is not on the PATH.
    python_tests "${outside[@]}" PATH="$home/bin" venv/bin/python tests.py

    version=$("${outside[@]}" starling --version)
    show "$version"
    tar -x -f "$files"/starling-*-"$platform".tar.gz -C "$home" --strip-components 1
    cmp deploy/starling-agent.service "$home/starling-agent.service"
    dpkg-deb --extract "$files"/starling_*_"$(dpkg --print-architecture)".deb "$home/debian"
    for program in venv/bin/starling starling debian/usr/bin/starling; do
        [[ $("$home/$program" --version) == "$version" ]] || fail "$program is not the wheel's version"
        [[ -n ${STARLING_BINARY:-} && ! -e $STARLING_BINARY-supervisor ]] || has_supervisor "$home/$program"
    done
}

# Builds the other platforms' files without optimisation. deploy/release runs the ARM binary under emulation.
stage_cross() {
    { hash qemu-aarch64 && [[ -e /usr/aarch64-linux-gnu/lib/libc.so.6 ]]; } || install_packages qemu-user libc6-arm64-cross
    CARGO_TARGET_DIR=$target/cross STARLING_PROFILE=dev CARGO_INCREMENTAL=0 deploy/release aarch64-linux aarch64-macos
}
