# shellcheck shell=bash
# What every set-up may use. It runs in the reader's shell, inside the sandbox. run.py sets PATIENCE, in seconds.

mkdir /run/peers
trap 'tail -n 5 /run/peers/*.log 2>/dev/null' EXIT

# save PATH [TEXT]: writes a file, from standard input unless TEXT is given.
save() {
    mkdir -p "$(dirname "$1")"
    if (($# > 1)); then printf %s "$2"; else cat; fi >"$1"
}

# program NAME: makes standard input a program, which stands in for one that the sandbox lacks.
program() {
    save "/usr/local/bin/$1"
    chmod +x "/usr/local/bin/$1"
}

# eventually PATTERN COMMAND...: waits until the command prints a line that matches, as a reader waits for a screen to change.
eventually() {
    local said deadline=$((SECONDS + PATIENCE))
    until said=$("${@:2}" 2>&1 || true) && grep -qE -- "$1" <<<"$said"; do
        ((SECONDS < deadline)) || { echo "${*:2} never printed '$1', but: $said" && return 1; }
        sleep 0.3
    done
}

# prints PATTERN COMMAND...: the command succeeds, and prints a line that matches.
prints() {
    local said
    if ! said=$("${@:2}" 2>&1) || ! grep -qE -- "$1" <<<"$said"; then
        echo "${*:2} failed or did not print '$1': $said" && return 1
    fi
}

# quietly COMMAND...: shows what the command prints only if it fails.
quietly() { prints '^' "$@"; }

# daemon NAME COMMAND...: starts a program that the reader's `jobs` and `wait` do not see. `stop NAME [SIGNAL]` ends it.
daemon() {
    "${@:2}" >>"/run/peers/$1.log" 2>&1 &
    echo $! >"/run/peers/$1.pid"
    disown
}

stop() {
    local pid
    pid=$(<"/run/peers/$1.pid")
    kill "-${2:-TERM}" "$pid"
    while kill -0 "$pid" 2>/dev/null; do sleep 0.05; done
}

# at NAME ARGUMENT...: runs `starling` on that peer's machine.
at() { starling --state-dir "/var/lib/$1" "${@:2}"; }

# peer NAME [FLAG...]: starts or restarts a peer with eight H100s, which reads /etc/starling/NAME.toml if that exists.
# The first peer is the reader's, and later ones join it. berlin, oslo and paris are NAME.example.org, at 10.0.0.1 to 3.
peer() {
    local name=$1 flags=("${@:2}") state=/var/lib/$1
    [[ ! -e /run/peers/$name.pid ]] || stop "$name" 2>/dev/null || true
    grep -qw "$name.example.org" /etc/hosts || echo "10.0.0.$(wc -l </etc/hosts) $name.example.org" >>/etc/hosts
    [[ ! -e /etc/starling/$name.toml ]] || flags+=(--config "/etc/starling/$name.toml")
    [[ $* =~ --(backend|witness|virtual-gpus) ]] || flags+=(--virtual-gpus H100:8)
    [[ $* == *--api* ]] || flags+=(--api off)
    export STARLING_STATE=${STARLING_STATE:-$state}
    if [[ $state != "$STARLING_STATE" && ! -e $state ]]; then
        flags+=(--join "$(starling peer token 2>/dev/null)@$(address_of "${STARLING_STATE##*/}"):7420")
    fi
    daemon "$name" starling up --name "$name" --state-dir "$state" --listen "$(address_of "$name"):7420" "${flags[@]}"
    eventually "^$name .*alive" at "$name" cluster list
    if [[ $state != "$STARLING_STATE" ]]; then
        eventually "^$name .*alive" starling cluster list
        eventually "^${STARLING_STATE##*/} .*alive" at "$name" cluster list
    fi
}

address_of() { awk -v host="$1.example.org" '$2 == host { print $1 }' /etc/hosts; }

# mesh NAME...: starts peers, and waits until each knows what all the others offer.
mesh() {
    local name other
    for name; do peer "$name"; done
    for name; do
        for other; do eventually "^$other .*alive.*H100" at "$name" cluster list; done
    done
}

# needs PROGRAM...: skips the guide unless these are installed.
needs() {
    local name
    for name; do
        command -v "$name" >/dev/null || { echo "not tried: $name is missing; deploy/test packages installs it" && exit 1; }
    done
}

# project [SCRIPT...]: enters a folder in which train.py, and each of these scripts, stands in for the reader's code.
project() {
    local name
    mkdir -p ~/project && cd ~/project || return
    for name in train.py "$@"; do cp /checkout/simulations/real/guides/train.py "$name"; done
}

# The id of the newest job, or of the newest with this name.
id_of() { starling jobs --json ${1:+--name "$1"} | jq -r '.jobs[0].id[:8]'; }

# Waits until the newest job has succeeded.
succeeds() { quietly starling wait "$(id_of '')"; }

# object_storage BUCKET...: starts MinIO, and gives berlin its keys.
object_storage() {
    local bucket
    needs minio
    for bucket; do mkdir -p "/var/lib/minio/$bucket"; done
    daemon minio env MINIO_UPDATE=off MINIO_BROWSER=off MINIO_CALLHOME_ENABLE=off MINIO_CI_CD=on MINIO_ROOT_USER=test-key \
        MINIO_ROOT_PASSWORD=test-secret minio server --address 127.0.0.1:9000 /var/lib/minio
    mkdir -p /etc/starling
    printf '%s\n' '[[s3]]' 'endpoint = "http://127.0.0.1:9000"' "buckets = [$(printf '"%s",' "$@")]" \
        'access_key_id = "test-key"' 'secret_access_key = "test-secret"' >>/etc/starling/berlin.toml
    eventually '^API:' cat /run/peers/minio.log
}

# Starts the identity provider of the system tests, whose address is then ISSUER. `sign_in URL ACCOUNT` acts as the browser.
identity_provider() {
    local PATH=/opt/oidc-provider/node/bin:$PATH
    [[ -d /opt/oidc-provider ]] || needs oidc-provider
    mkfifo /run/provider
    daemon provider sh -c 'exec node /checkout/simulations/real/system/provider/server.mjs /opt/oidc-provider <>/run/provider'
    eventually '^http:' cat /run/peers/provider.log
    # shellcheck disable=SC2034  # for the set-ups
    ISSUER=$(grep '^http:' /run/peers/provider.log)
}

sign_in() { echo "visit $*" >/run/provider; }

# There is neither root nor systemd here. This `systemctl` only runs the command of a unit, with its environment.
sudo() { "$@"; }
systemctl() {
    local name=${*: -1} unit settings
    unit=$(cat ~/.config/systemd/user/"$name".service 2>/dev/null || cat "/checkout/deploy/$name.service")
    settings=$(sed -n 's/^Environment=//p' <<<"$unit" && sed -n 's/^EnvironmentFile=-\?//p' <<<"$unit" | xargs -r cat)
    [[ ! -e /run/peers/$name.pid ]] || stop "$name"
    # shellcheck disable=SC2046,SC2086  # systemd splits them too
    daemon "$name" env $settings $(sed -n "s/^ExecStart=//p" <<<"${unit//%h/$HOME}")
}

cpu_seconds() { cat /proc/[0-9]*/stat 2>/dev/null | awk '{ all += $14 + $15 + $16 + $17 } END { print all / 100, "CPU-s" }'; }
