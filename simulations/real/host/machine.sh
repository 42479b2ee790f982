# shellcheck shell=bash
# Sets the guest up. Starling gets only what docs/how-to/install.md and docs/how-to/isolation.md tell an operator to do.

config=/etc/starling/starling.toml
registry=127.0.0.1:5000
image=$registry/tools:1

install_package() { dpkg --install "/mnt/$1"/starling_*.deb </dev/null; }
is_up() { eventually starling clusters; }
start_peer() { systemctl enable --now starling && is_up; }
restart_peer() { systemctl restart starling && is_up; }
# `doctor` fails whenever it has found a problem.
doctor_says() { { starling doctor || true; } | tee /dev/stderr | grep "$1"; }

# Like Debian's images, this one has dash as its shell, and a file that does not belong to root's group.
publish_image() {
    systemctl is-active site-registry && return
    echo "{version: 0.1, log: {level: error, accesslog: {disabled: true}}, storage: {inmemory: {}}, http: {addr: '$registry'}}" >/run/registry.yml
    systemd-run -u site-registry docker-registry serve /run/registry.yml
    printf '[[registry]]\nlocation = "%s"\ninsecure = true\n' "$registry" >/etc/containers/registries.conf.d/site.conf
    install -D /bin/dash root/bin/sh
    cp --parents /bin/busybox /lib/x86_64-linux-gnu/libc.so.6 /lib64/ld-linux-x86-64.so.2 root
    for tool in cat dd sleep; do ln -s busybox "root/bin/$tool"; done
    install -D -g 42 /dev/null root/etc/gshadow
    tar -cf image.tar -C root .
    podman import --change 'ENV PATH=/bin' image.tar "$image"
    eventually busybox wget -qO- "http://$registry/v2/"
    podman push "$image"
}

install_with_registry() {
    publish_image
    install_package new
    printf '[registries]\nplain_http = ["%s"]\n' "$registry" >>"$config"
}

set_up_upgrade() { install_package old && start_peer; }
set_up_second_release() { install_package second && start_peer; }
set_up_plain() { install_package new && start_peer; }

set_up_podman() {
    install_with_registry
    start_peer
}

set_up_agent() {
    install_with_registry
    printf '[machines]\nlisten = "127.0.0.1"\n' >>"$config"
    start_peer
}

set_up_docker() {
    install_with_registry
    systemctl start docker
    printf '[local]\ncontainer_runtime = "/usr/bin/docker"\n' >>"$config"
    start_peer
    doctor_says 'usermod -aG docker starling'
    usermod -aG docker starling
    restart_peer
}

# Podman leaves a process behind that holds its namespaces.
empty_the_service() {
    systemctl stop starling || true
    pkill -KILL -u starling || true
    eventually fails pgrep -u starling
}

purge() {
    dpkg --purge starling
    fails systemctl is-active starling
    empty_the_service
    test -d "$STARLING_STATE" -a ! -e "$config"
    rm -rf "$STARLING_STATE" /var/lib/starling-agent /run/systemd/system/starling.service.d
    userdel --force starling
}
