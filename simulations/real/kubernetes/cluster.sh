#!/usr/bin/env bash
# Runs a real Kubernetes cluster on one machine: etcd, the API server, the controller manager, the scheduler, CoreDNS,
# and nodes that each have a kubelet, containerd and runc. Only the GPUs are made up. The cluster lives in network
# namespaces that have no way out, so several clusters can run at once. ../harness/confine.sh gives each its own
# process namespace and a memory limit, which also hold for what `run` starts.
#
#   cluster.sh check                 says what this machine lacks, if anything
#   cluster.sh fetch                 downloads the programs, once (`up` does this too)
#   cluster.sh up DIR BINARY         starts a cluster whose images hold this starling binary
#   cluster.sh run DIR COMMAND...    runs a command inside the cluster, with kubectl, helm and KUBECONFIG set
#   cluster.sh ctr DIR NODE ARG...   runs ctr on a node's containerd
#   cluster.sh stop|start DIR PART   PART is etcd, apiserver, controllers, scheduler, dns, node1, ...; stop is kill -9
#   cluster.sh down DIR              ends the cluster and keeps DIR/logs
#
# Settings of `up`: NODES (3), GPUS per node (4), and OWNER, the id of a process whose end also ends the cluster.
# IMAGE_VOLUMES=1 turns that feature on, and takes containerd 2 from Debian's next release.
# STARLING_KUBERNETES_TOOLS names the folder of the programs (default: ~/.cache/starling/kubernetes-VERSION).
#
# Images: localhost/starling:1 (the binary), localhost/busybox:1 (a shell), localhost/nonroot:1 (the same as user 1234),
# localhost/python:1 (a shell and python3), and on node1 alone localhost/rare:1. Nothing can be pulled.
# Pods reach what `run` starts at 10.77.0.1. Every container sees the folder DIR/shared at the same path.
# There is no kube-proxy, so of all Services only headless ones and `kubernetes` work.
set -euo pipefail

die() { echo "error: $*" >&2; exit 1; }
usage() { sed -n '2,/^set /s/^# \?//p' "$0" >&2; exit 2; }

version=1.34
# In MiB: the limit of a whole cluster, and what a node offers to pods. No pod's /dev/shm is larger than the latter.
cluster_memory=6144 node_memory=4096
gateway=10.77.0.1 api=10.96.0.1 dns=10.96.0.10
self=$(realpath "$0") verb=${1:-}
confine=${self%/*}/../harness/confine.sh
tools=$(realpath -m "${STARLING_KUBERNETES_TOOLS:-${XDG_CACHE_HOME:-$(realpath ~)/.cache}/starling/kubernetes-$version}")
[ $# -ge 2 ] || [ "$verb" = check ] || [ "$verb" = fetch ] || usage
dir=$(realpath -m "${2:-.}")
shift $(($# < 2 ? $# : 2))
state=$dir/state pki=$dir/state/pki
export KUBECONFIG=$state/admin.conf KUBECACHEDIR=$state/cache
export PATH=$state/containerd:$state/tools/conda/bin:$state/tools/helm/bin:$state/tools/debian/usr/bin:$state/tools/debian/usr/sbin:$PATH

# The id of a part's process, if it still is the one that was started. The ids of owner, watcher, rig and network are
# valid outside the cluster, and the others inside.
pid_of() {
    local pid born
    [ -f "$state/$1.pid" ] && read -r pid born <"$state/$1.pid" && [ -n "$born" ] || return 1
    [ "$(awk '$3 != "Z" { print $22 }' "/proc/$pid/stat" 2>/dev/null)" = "$born" ] && echo "$pid"
}

# PART PID: the start time tells the process from a later one with the same id.
remember() { echo "$2 $(awk '{ print $22 }' "/proc/$2/stat")" >"$state/$1.pid"; }

spawn() {
    local part=$1
    shift
    setsid "$@" </dev/null >>"$dir/logs/$part.log" 2>&1 &
    remember "$part" $!
}

gates() { if [ -e "$state/containerd" ]; then echo ImageVolume=true; fi; }

# Becomes this command, inside the cluster.
enter() {
    local pid
    [ "${STARLING_INSIDE_CLUSTER:-}" != "$dir" ] || exec "$@"
    pid=$(pid_of network) || die "no cluster is up in $dir"
    STARLING_INSIDE_CLUSTER=$dir exec "$confine" enter "$pid" "$@"
}

await() {
    local what=$1 end=$((SECONDS + 180))
    shift
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $end ] || die "$what did not come within 3 minutes: see $dir/logs"
        sleep 0.5
    done
}

check() {
    local program
    [ "$(id -u)" = 0 ] || die "a real Kubernetes cluster needs root"
    [ -d /sys/fs/cgroup/memory ] || die "a real Kubernetes cluster needs cgroup v1, and this machine has none"
    for program in apt-get dpkg findmnt flock ip jq nsenter openssl pgrep setpriv strip unshare /usr/bin/python3; do
        command -v $program >/dev/null || die "a real Kubernetes cluster needs $program: run deploy/test packages"
    done
    unshare --net --mount --pid --fork true 2>/dev/null || die "a real Kubernetes cluster needs the right to make namespaces"
    [[ -e $tools/complete && -x $tools/helm/bin/helm ]] || command -v micromamba >/dev/null ||
        die "Kubernetes is installed from conda-forge with micromamba, which is missing. To get it, see" \
            "https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"
}

# Debian's packages are unpacked rather than installed, because installing would start a containerd for the whole machine.
fetch() (
    local deb
    check
    mkdir -p "$tools"
    exec 9>"$tools/lock"
    flock 9
    [ -x "$tools/helm/bin/helm" ] || micromamba create -q -y -p "$tools/helm" --override-channels -c conda-forge kubernetes-helm=4
    if [[ -n ${IMAGE_VOLUMES:-} && ! -d $tools/containerd-2 ]]; then
        # shellcheck source=/dev/null
        source "${self%/*}/../../../deploy/test.d/debian.sh"
        release=forky unpack_debian "$tools/next" containerd
        # That runc needs a newer C library.
        rm "$tools/next/usr/bin/runc"
        mv "$tools/next/usr/bin" "$tools/containerd-2"
        rm -r "$tools/next"
    fi
    [ ! -e "$tools/complete" ] || exit 0
    rm -rf "$tools/conda" "$tools/debian" "$tools/debs"
    mkdir "$tools/debs"
    cd "$tools/debs"
    apt-get -qq -o APT::Sandbox::User=root download containerd runc containernetworking-plugins busybox-static ||
        die "Debian's packages could not be downloaded: run apt-get update and try again"
    for deb in *.deb; do dpkg -x "$deb" "$tools/debian"; done
    cd "$tools"
    rm -r debs
    micromamba create -q -y -p "$tools/conda" -c conda-forge kubernetes-server=$version kubernetes-client=$version etcd coredns
    touch complete
)

# NAME SUBJECT [EXTENSION]: makes a certificate and a kubeconfig that uses it.
identity() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj "$2" -CA "$pki/ca.crt" -CAkey "$pki/ca.key" \
        -addext basicConstraints=CA:FALSE ${3:+-addext "$3"} -keyout "$pki/$1.key" -out "$pki/$1.crt" 2>/dev/null
    cat >"$state/$1.conf" <<END
apiVersion: v1
kind: Config
current-context: here
contexts: [{name: here, context: {cluster: here, user: $1}}]
clusters: [{name: here, cluster: {server: "https://$gateway", certificate-authority: $pki/ca.crt}}]
users: [{name: $1, user: {client-certificate: $pki/$1.crt, client-key: $pki/$1.key}}]
END
}

# NAME FOLDER CONFIG: makes an image of one layer, which nodes import when they start.
image() {
    local work=$state/images/$1.work
    mkdir -p "$work"
    tar -C "$2" --owner=0 --group=0 -cf "$work/layer.tar" .
    printf '{"architecture":"%s","os":"linux","config":%s,"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
        "$(dpkg --print-architecture)" "$3" "$(sha256sum <"$work/layer.tar" | cut -c1-64)" >"$work/config.json"
    printf '[{"Config":"config.json","RepoTags":["localhost/%s:1"],"Layers":["layer.tar"]}]' "$1" >"$work/manifest.json"
    tar -C "$work" -cf "$state/images/$1.tar" layer.tar config.json manifest.json
    rm -r "$work"
}

ctr_of() { ctr -a "$state/$1/containerd.sock" -n k8s.io "${@:2}"; }

import_images() {
    local file
    for file in "$state"/images/*.tar; do
        [[ $file == */rare.tar && $1 != node1 ]] || ctr_of "$1" images import "$file" >/dev/null
    done
}

# ROOT PROGRAM...: copies the shared libraries of these programs into an image's folder.
add_libraries() {
    local root=$1 library
    shift
    for library in $(ldd "$@" 2>/dev/null | grep -o '/[^ ]* (0x' | cut -d' ' -f1 | sort -u); do
        install -D "$library" "$root$library"
    done
}

make_images() {
    local binary=$1 root=$state/images/root applet stdlib shell='"Env":["PATH=/bin:/usr/bin"],"Cmd":["sh"]'
    mkdir -p "$root/bin" "$root/usr/bin" && mkdir -m 1777 "$root/tmp"
    cp "$state/tools/debian/bin/busybox" "$root/bin/"
    for applet in $("$root/bin/busybox" --list); do [ -e "$root/bin/$applet" ] || ln -s busybox "$root/bin/$applet"; done
    ln -s /bin/busybox "$root/usr/bin/env"
    image pause "$root" '{"Entrypoint":["/bin/sleep","2147483647"],"User":"65535"}'
    image rare "$root" "{$shell}"

    # The binary is copied into a job's pod as its guard. Unless it is static, the job's image needs its libraries.
    add_libraries "$root" "$binary"
    image busybox "$root" "{$shell}"
    image nonroot "$root" "{$shell,\"User\":\"1234:1234\"}"

    stdlib=$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
    install /usr/bin/python3 "$root/usr/bin/python3"
    ln -s python3 "$root/usr/bin/python"
    tar -c -C / --exclude=test --exclude='config-*' "${stdlib#/}" | tar -x -C "$root"
    add_libraries "$root" /usr/bin/python3 "$stdlib"/lib-dynload/*.so
    # Programs that were built for an older glibc, such as conda-forge's PyTorch, also ask for these.
    cp --parents /lib/"$(uname -m)"-linux-gnu/lib{pthread.so.0,dl.so.2,rt.so.1,util.so.1} "$root"
    image python "$root" "{$shell}"
    rm -r "$root"

    # Stripped, because every pod copies it.
    install -D --strip "$binary" "$root/usr/local/bin/starling"
    add_libraries "$root" "$binary"
    image starling "$root" \
        '{"Entrypoint":["/usr/local/bin/starling"],"User":"65532:65532","Env":["PATH=/usr/local/bin","STARLING_STATE=/var/lib/starling"]}'
    rm -r "$root"
}

configure_node() {
    local n=$1 home=$state/node$1 machine_memory
    machine_memory=$(awk '/^MemTotal:/ { print int($2 / 1024) }' /proc/meminfo)
    mkdir -p "$home"/{lib,log,cni}
    identity "node$n" "/O=system:nodes/CN=system:node:node$n" "subjectAltName=IP:10.77.0.$((10 + n))"
    cat >"$home/cni/pods.conflist" <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true,
  "ipam": {"type": "host-local", "dataDir": "/run/cni", "ranges": [[{"subnet": "10.78.$n.0/24"}]]}}]}
END
    cat >"$home/containerd.toml" <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
grpc.address = "$home/containerd.sock"
ttrpc.address = "/run/containerd/ttrpc.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true  # root may lack CAP_SYS_RESOURCE
disable_apparmor = true
registry.config_path = "$state/registries"
cni = { bin_dir = "$state/tools/debian/usr/lib/cni", conf_dir = "$home/cni" }
containerd.runtimes.runc = { runtime_type = "io.containerd.runc.v2", base_runtime_spec = "/run/container.json" }
END
    cat >"$home/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix://$home/containerd.sock
authentication: {x509: {clientCAFile: $pki/ca.crt}}
tlsCertFile: $pki/node$n.crt
tlsPrivateKeyFile: $pki/node$n.key
clusterDNS: [$dns]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: /var/lib/kubelet/volume-plugins
makeIPTablesUtilChains: false
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
# A pull that one scenario leaves hanging must not hold up the next one.
serializeImagePulls: false
# A pod that exceeds its limit on storage is found within seconds, not minutes.
volumeStatsAggPeriod: 10s
# Images cannot be pulled again, and the disk is not the node's alone.
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
# A kubelet takes the machine's memory for its node's.
systemReserved: {memory: $((machine_memory > node_memory ? machine_memory - node_memory : 0))Mi}
END
}

# Makes a node's cgroups and network. The cgroups lie below the caller's, so that the caller's limits hold for pods too.
node_outside() {
    local n=$1 hierarchies controllers path group file name=cluster-$SRANDOM
    # If a node lacks any hierarchy, even name=systemd, containerd never reports OOMKilled.
    hierarchies=$(grep -v '^0::' /proc/self/cgroup)
    while IFS=: read -r _ controllers path; do
        group=/sys/fs/cgroup/${controllers#name=}${path%/}/$name
        echo "$group" >>"$state/node$n.cgroups"
        mkdir "$group"
        [ "$controllers" != cpuset ] || for file in cpus mems; do cat "$group/../cpuset.$file" >"$group/cpuset.$file"; done
        echo $$ >"$group/cgroup.procs"
    done <<<"$hierarchies"
    # The cluster's first process is in its network.
    ip link add eth0 type veth peer name "node$n" netns 1
    nsenter --target 1 --net ip link set "node$n" master nodes up
    nsenter --target 1 --net ip route replace "10.78.$n.0/24" via "10.77.0.$((10 + n))"
    ip address add "10.77.0.$((10 + n))/24" dev eth0
    ip link set lo up && ip link set eth0 up && ip route add default via $gateway
    echo 1 >/proc/sys/net/ipv4/ip_forward
    exec unshare --pid --fork --kill-child --mount --mount-proc --uts --ipc --cgroup "$self" node-inside "$dir" "$n"
}

# The first process of a node. When it ends, the node's processes, mounts and network go with it.
node_inside() {
    local n=$1 home=$state/node$1 mounts target options setting
    hostname "node$n"
    mounts=$(findmnt -rn -t cgroup -o TARGET,FS-OPTIONS)
    umount -R /sys/fs/cgroup
    mount -t tmpfs -o size=1M cgroups /sys/fs/cgroup
    while read -r target options; do
        mount --mkdir -t cgroup -o "$options" cgroup "$target"
    done <<<"$mounts"
    mount -t tmpfs -o size=256M run /run
    mount --bind "$home/lib" /var/lib
    mount --bind "$home/log" /var/log
    # A kubelet would change these settings for the whole machine, so it gets plain files in their place.
    for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_max{keys,bytes}; do
        cat "/proc/sys/$setting" >"/run/${setting##*/}"
        mount --bind "/run/${setting##*/}" "/proc/sys/$setting"
    done
    mount --make-rshared /
    # Every container starts from this specification, which adds the shared folder.
    ctr oci spec | jq --arg at "$dir/shared" \
        'del(.process.rlimits) | .mounts += [{destination: $at, source: $at, type: "bind", options: ["rbind", "rw"]}]' >/run/container.json
    containerd --config "$home/containerd.toml" >>"$dir/logs/node$n-containerd.log" 2>&1 &
    await containerd ctr -a "$home/containerd.sock" version
    import_images "node$n"
    kubelet --feature-gates "$(gates)" --config "$home/kubelet.yaml" --kubeconfig "$state/node$n.conf" --node-ip "10.77.0.$((10 + n))" &
    wait
}

start() {
    ! pid_of "$1" >/dev/null || die "$1 runs already"
    case $1 in
    etcd) spawn etcd etcd --data-dir "$state/etcd" --unsafe-no-fsync ;;
    apiserver)
        spawn apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --secure-port 443 \
            --advertise-address $gateway --service-cluster-ip-range 10.96.0.0/24 --authorization-mode Node,RBAC \
            --feature-gates "$(gates)" --enable-admission-plugins NodeRestriction --client-ca-file "$pki/ca.crt" \
            --tls-cert-file "$pki/server.crt" --tls-private-key-file "$pki/server.key" \
            --kubelet-client-certificate "$pki/admin.crt" --kubelet-client-key "$pki/admin.key" \
            --kubelet-certificate-authority "$pki/ca.crt" --kubelet-preferred-address-types InternalIP \
            --service-account-issuer https://kubernetes.default.svc --service-account-key-file "$pki/tokens.key" \
            --service-account-signing-key-file "$pki/tokens.key"
        await "the API server" kubectl get --raw /readyz
        ;;
    controllers)
        spawn controllers kube-controller-manager --kubeconfig "$state/admin.conf" --leader-elect=false \
            --secure-port 0 --use-service-account-credentials --service-account-private-key-file "$pki/tokens.key" \
            --root-ca-file "$pki/ca.crt" --flex-volume-plugin-dir "$state/volume-plugins"
        ;;
    scheduler) spawn scheduler kube-scheduler --kubeconfig "$state/admin.conf" --leader-elect=false --secure-port 0 ;;
    dns) spawn dns coredns -conf "$state/Corefile" ;;
    node[1-9]*) spawn "$1" unshare --net "$self" node-outside "$dir" "${1#node}" ;;
    *) die "no part is called $1" ;;
    esac
}

gone() { ! "$@"; }
remove_cgroup() { [ ! -d "$1" ] || find "$1" -depth -type d -exec rmdir {} +; }

remove_cgroups() {
    local group
    [ -f "$state/$1.cgroups" ] || return 0
    while read -r group; do await "the end of $group" remove_cgroup "$group"; done <"$state/$1.cgroups"
    rm "$state/$1.cgroups"
}

stop() {
    local pid
    if pid=$(pid_of "$1"); then
        kill -9 "$pid" || true
        await "the end of $1" gone pid_of "$1"
    fi
    remove_cgroups "$1"
    [[ $1 != node* ]] || ip link delete "$1" 2>/dev/null || true
}

down() {
    local file part
    [ -f "$state/made-by-cluster-sh" ] || return 0
    # The namespace's end would kill these too, but their CPU time would then be counted nowhere.
    for part in dns scheduler controllers apiserver etcd; do "$self" stop "$dir" $part 2>/dev/null || true; done
    # The rig ends with the process that holds its network, unless `up` never got that far.
    if pid_of network >/dev/null; then stop network; else stop rig; fi
    await "the end of the cluster" gone pid_of rig
    for file in "$state"/node*.cgroups; do remove_cgroups "$(basename "$file" .cgroups)"; done
    [ "$verb" = watch-owner ] || stop watcher
    rm -rf "$state"
}

# Ends the cluster when its owner has gone, even if the owner was killed and could not clean up.
watch_owner() {
    while pid_of owner >/dev/null; do sleep 1; done
    down
}

# The rig's first command, which `enter` joins.
holder() { pgrep --session "$(pid_of rig)" --exact --full 'sleep infinity'; }

up() {
    local binary=$1 part
    [ -x "$binary" ] || die "$binary is not a program: name a starling binary"
    [[ $dir =~ ^[A-Za-z0-9/._-]{1,70}$ ]] || die "$dir becomes part of socket names: use at most 70 plain characters"
    for part in "$dir" "$tools" "$self"; do
        [[ ! $part =~ ^/(dev/shm|run|var/lib|var/log)/ ]] ||
            die "nodes have their own /dev/shm, /run, /var/lib and /var/log, and would not see $part"
    done
    [ ! -e "$state" ] || die "$state is there already: run 'down' first"
    fetch
    unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
    mkdir -p "$dir/logs" "$dir/shared" && mkdir -m 700 "$state" "$pki" && touch "$state/made-by-cluster-sh"
    trap down EXIT
    ln -s "$tools" "$state/tools"
    [ -z "${IMAGE_VOLUMES:-}" ] || ln -s "$tools/containerd-2" "$state/containerd"
    if [ -n "${OWNER:-}" ]; then
        remember owner "$OWNER"
        spawn watcher "$self" watch-owner "$dir"
    fi

    rm -f "$dir/logs/rig.log"
    spawn rig unshare --net "$confine" start $cluster_memory sleep infinity
    await "the rig" holder
    remember network "$(holder)"
    ! grep 'NO MEMORY LIMIT' "$dir/logs/rig.log" >&2 || die "a cluster does not start without a memory limit"
    "$self" run "$dir" "$self" up-inside "$dir" "$binary"
    trap - EXIT
    echo "up after $SECONDS s: $0 run $dir kubectl get nodes"
}

up_inside() {
    local binary=$1 nodes=${NODES:-3} gpus=${GPUS:-4} n part
    sh -ec "ip link set lo up; ip address add $api/32 dev lo; ip address add $dns/32 dev lo
        ip link add nodes address 02:00:00:77:00:01 type bridge; ip address add $gateway/24 dev nodes; ip link set nodes up
        echo 1 >/proc/sys/net/ipv4/ip_forward"

    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN=cluster \
        -keyout "$pki/ca.key" -out "$pki/ca.crt" 2>/dev/null
    openssl genrsa -out "$pki/tokens.key" 2048 2>/dev/null
    identity server /CN=server "subjectAltName=IP:$gateway,IP:$api,IP:127.0.0.1,DNS:kubernetes.default.svc"
    identity admin /O=system:masters/CN=admin
    printf 'cluster.local {\n  bind %s\n  kubernetes {\n    kubeconfig %s here\n  }\n}\n' $dns "$KUBECONFIG" >"$state/Corefile"
    make_images "$binary"

    for part in etcd apiserver controllers scheduler dns; do start $part; done
    for n in $(seq "$nodes"); do configure_node "$n" && start "node$n"; done
    for n in $(seq "$nodes"); do
        await "node$n" kubectl wait --for=condition=Ready --timeout=5s "node/node$n"
        [ "$gpus" -gt 0 ] || continue
        kubectl label "node/node$n" nvidia.com/gpu.product=NVIDIA-H100-80GB-HBM3 >/dev/null
        kubectl patch "node/node$n" --subresource status --type merge \
            -p "{\"status\": {\"capacity\": {\"nvidia.com/gpu\": \"$gpus\"}, \"allocatable\": {\"nvidia.com/gpu\": \"$gpus\"}}}" >/dev/null
    done

    # The cluster is up when a pod has run and found the API server by name, and its output can be read.
    await "the default account" kubectl get serviceaccount default
    kubectl run probe --image localhost/busybox:1 --restart Never -- \
        sh -c 'until nslookup -type=a kubernetes.default.svc.cluster.local; do sleep 1; done' >/dev/null
    await "a first pod" kubectl wait --for=jsonpath='{.status.phase}'=Succeeded --timeout=5s pod/probe
    [[ $(kubectl logs probe) == *$api* ]] || die "a pod's output cannot be read: see $dir/logs"
    kubectl delete pod probe >/dev/null
}

case $verb in
check | fetch | down | watch-owner) "${verb/-/_}" ;;
up | node-inside)
    [ $# -eq 1 ] || usage
    "${verb/-/_}" "$1"
    ;;
run | ctr | start | stop | up-inside | node-outside)
    [ $# -ge 1 ] || usage
    unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
    [[ $verb == run || ${STARLING_INSIDE_CLUSTER:-} == "$dir" ]] || enter "$self" "$verb" "$dir" "$@"
    case $verb in
    run) enter "$@" ;;
    ctr) ctr_of "$@" ;;
    *) "${verb/-/_}" "$1" ;;
    esac
    ;;
*) usage ;;
esac
