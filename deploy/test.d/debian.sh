# shellcheck shell=bash
# Fetches packages of a newer Debian release from the mirror that apt already uses, without changing the system's own.

release=${STARLING_DEBIAN_RELEASE:-trixie}

debian_mirror() {
    # shellcheck disable=SC2016  # the fields are apt's
    apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p | grep . ||
        { echo "$0: apt knows no Debian mirror. Run apt-get update on a Debian system" >&2; return 1; }
}

# unpack_debian TREE PACKAGE...: unpacks the packages and all that they need, including the C library.
unpack_debian() {
    local state=$1/apt mirror package
    mirror=$(debian_mirror)
    mkdir -p "$state/lists/partial" "$state/cache/archives/partial" "$state/sources"
    : >"$state/status"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $release main" >"$state/sources.list"
    # Hooks are left out, because those of a container image empty the system's own package cache.
    cat >"$state/apt.conf" <<CONF
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
Dir::Etc::SourceList "$state/sources.list";
Dir::Etc::SourceParts "$state/sources";
Dir::State::Lists "$state/lists";
Dir::State::status "$state/status";
Dir::State::extended_states "$state/extended_states";
Dir::Cache "$state/cache";
Acquire::Languages "none";
CONF
    apt-get -qq -c "$state/apt.conf" update --error-on=any
    apt-get -qq -c "$state/apt.conf" install -y --download-only --no-install-recommends "${@:2}"
    for package in "$state"/cache/archives/*.deb; do dpkg-deb -x "$package" "$1"; done
    rm -rf "$state"
}
