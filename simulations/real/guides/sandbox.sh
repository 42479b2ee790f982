#!/bin/bash
# sandbox.sh FOLDER CHECKOUT BINARY [SHARED]: becomes the shell of a reader on a machine of their own, which is mounted on FOLDER.
# run.py starts it as the first process of new namespaces, so everything ends with it. Only /usr, the checkout and the
# binary come from the real machine, all read-only, and the network has nothing but loopback.
# With SHARED, it stays in the closed network of a test cluster of Kubernetes, whose nodes see that folder.
set -eu
root=$1 checkout=$2 binary=$3 shared=${4:-}
node=$(command -v node || true) helm=$(command -v helm || true) kubectl=$(command -v kubectl || true)
PATH=/usr/sbin:/usr/bin:/sbin:/bin
[[ $$ == 1 ]] || { echo "sandbox.sh: only run.py may start this" >&2; exit 2; }

# lend SOURCE [TARGET]
lend() {
    local target=$root${2:-$1}
    mkdir -p "${target%/*}"
    if [[ -d $1 ]]; then mkdir -p "$target"; else touch "$target"; fi
    mount --rbind -o ro "$1" "$target"
}

mount -t tmpfs -o mode=755,size=2G guide "$root"
mkdir -p "$root"/{dev/pts,dev/shm,etc,home/reader,mnt,old,proc,run,sys,tmp,var/lib,var/tmp}
lend /usr
for folder in /bin /sbin /lib /lib64; do
    if [[ -L $folder ]]; then cp -P "$folder" "$root$folder"; elif [[ -d $folder ]]; then lend "$folder"; fi
done
for path in /etc/{alternatives,ld.so.cache,os-release,protocols,services,ssl/certs,ssl/openssl.cnf}; do
    [[ ! -e $path ]] || lend "$path"
done
mount -t tmpfs -o mode=755,size=1G guide "$root/usr/local"
lend "$checkout" /checkout
lend "$binary" /usr/local/bin/starling
[[ ! -e $binary-supervisor ]] || lend "$binary-supervisor" /usr/local/bin/starling-supervisor
[[ ! -x ${STARLING_MINIO:-} ]] || lend "$STARLING_MINIO" /usr/local/bin/minio
if [[ -d ${STARLING_OIDC_PROVIDER:-}/node_modules ]]; then
    lend "$STARLING_OIDC_PROVIDER" /opt/oidc-provider
    [[ -z $node ]] || lend "$node" /usr/local/bin/node
fi
ln -s /usr/bin/python3 "$root/usr/local/bin/python"
# These cannot work here, and a peer would warn of that.
for program in /usr/bin/{docker,podman}; do
    [[ ! -f $program || -L $program ]] || mount --bind /dev/null "$root$program"
done

for device in /dev/{full,null,random,tty,urandom,zero}; do
    touch "$root$device"
    mount --bind "$device" "$root$device"
done
mount -t devpts -o newinstance,ptmxmode=666 guide "$root/dev/pts"
ln -s pts/ptmx /proc/self/fd "$root/dev"
ln -s fd/0 "$root/dev/stdin"
ln -s fd/1 "$root/dev/stdout"
ln -s fd/2 "$root/dev/stderr"
mount -t proc guide "$root/proc"

echo 'reader:x:1000:1000::/home/reader:/bin/bash' >"$root/etc/passwd"
echo 'reader:x:1000:' >"$root/etc/group"
printf '%s\n' '127.0.0.1 localhost laptop' '10.0.0.1 berlin.example.org' '10.0.0.2 oslo.example.org' \
    '10.0.0.3 paris.example.org' >"$root/etc/hosts"
hostname laptop
if [[ -n $shared ]]; then
    lend "$helm" /usr/local/bin/helm
    lend "$kubectl" /usr/local/bin/kubectl
    mkdir "$root/home/reader/.kube"
    "$kubectl" config view --flatten >"$root/home/reader/.kube/config"
    mount --mkdir --bind "$shared" "$root$shared"
    ln -s "$shared" "$root/shared"
else
    mount -t sysfs -o ro guide "$root/sys"
    ip link set lo up
    # Every address in 10.0.0.0/8 is now this machine's, so guides keep their addresses and ports.
    ip address add 10.0.0.1/8 dev lo
    ip route add default dev lo src 10.0.0.1
    echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start
fi

cd "$root"
pivot_root . old
umount --lazy --no-mtab /old
cd /home/reader
exec unshare --map-user=1000 --map-group=1000 env --ignore-environment HOME=/home/reader USER=reader SHELL=/bin/bash \
    PATH=/usr/local/bin:/usr/bin:/bin:/usr/sbin LANG=C.UTF-8 TERM=xterm NO_COLOR=1 bash -eu
