"""Three peers on loopback, with their state folders in the current folder. It needs root."""

import ctypes
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

BINARY = str(Path(os.environ.get("STARLING_BINARY", "target/release/starling")).resolve())
CLUSTERS = ["berlin", "oslo", "paris"]
GPUS = 2
CLONE_NEWNET = 0x4000_0000
CONFIG = "[api]\nlisten = 'off'\n"


def starling(peer: str, *words: str) -> Any:
    line = [BINARY, "--state-dir", os.path.abspath(peer), "--json", *words]
    done = subprocess.run(line, capture_output=True, text=True, timeout=300, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"starling {' '.join(words)} failed: {done.stdout}{done.stderr}")
    return json.loads(done.stdout)


def until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 300
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited in vain until {what}")
        time.sleep(0.1)


def first_child(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])


class Cluster:
    """A peer in a PID namespace of its own, so that one signal ends it with all of its jobs."""

    def __init__(
        self, name: str, *flags: str, group: int | None = None, address: str = "127.0.0.1:0", kind: Sequence[str] = ()
    ) -> None:
        """`kind` has the flags that take the place of two virtual GPUs."""
        self.name, self.address, self.group, self.kind = name, address, group, kind
        self.start(*flags)

    def start(self, *flags: str) -> None:
        # The shell reaps orphans, as a machine's init does, and outlives a peer that is killed alone.
        init = '"$@" & wait $!; [ $? = 137 ] && sleep infinity'
        line = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", init, "sh"]
        self.process = self.launch(line, *flags)
        self.init = first_child(self.process.pid)
        self.peer = first_child(self.init)

    def launch(self, line: list[str], *flags: str) -> subprocess.Popen[bytes]:
        log = Path(f"{self.name}.log")
        line += [BINARY, "up", "--name", self.name, "--state-dir", os.path.abspath(self.name), "--config", "peer.toml"]
        line += ["--listen", self.address, *flags, *self.kind]
        if "--backend" not in flags and not self.kind:
            line += ["--virtual-gpus", f"H100:{GPUS}"]
        with log.open("w") as file:
            process = subprocess.Popen(line, stdout=file, stderr=file, group=self.group)
        try:
            until(f"{self.name} is up", lambda: "is up" in log.read_text() or process.poll() is not None)
            self.address = starling(self.name, "peer", "show")["listen"]
        except BaseException:
            print(log.read_text(), file=sys.stderr)
            process.kill()
            raise
        return process

    def reboot_peer(self, seconds: float) -> None:
        """Only the peer is away, as if it ran on a login node."""
        os.kill(self.peer, signal.SIGKILL)
        time.sleep(seconds)
        until("the peer has exited", lambda: not Path(f"/proc/{self.peer}").exists())
        self.peer = first_child(self.launch(["nsenter", f"--target={self.init}", "--pid", "--mount", "--wd"]).pid)

    def cut_off(self, seconds: float, open_port: int) -> None:
        """Drops the cluster's packets, except those to one UDP port. The mesh must have its own network."""
        assert self.group is not None
        port = self.address.rsplit(":", 1)[1]
        rules = [f"-p udp --dport {open_port} -j ACCEPT", f"-m owner --gid-owner {self.group} -j MARK --set-mark 1"]
        # They vanish on arrival, because a sender would get an error.
        drops = ["-m mark --mark 1", f"-p udp --dport {port}", f"-p tcp --dport {port}"]
        for rule in [*(f"-A OUTPUT {rule}" for rule in rules), *(f"-A INPUT {drop} -j DROP" for drop in drops)]:
            subprocess.run(["iptables", *rule.split()], check=True)
        time.sleep(seconds)
        subprocess.run(["iptables", "--flush"], check=True)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


def enter_own_network() -> None:
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def sees_all_alive(peer: str) -> bool:
    return sum(cluster["liveness"] == "alive" for cluster in starling(peer, "cluster", "list")["clusters"]) == len(CLUSTERS)


def start_mesh(
    stack: ExitStack,
    settings: str = "",
    own_network: bool = False,
    hosts: tuple[str, str] | None = None,
    kinds: Mapping[str, Sequence[str]] | None = None,
) -> dict[str, Cluster]:
    """With `own_network`, the caller moves to a new network namespace, where group ids tell the clusters apart.

    With `hosts`, the peers listen on fixed ports of the first, and reach each other at the second.
    """
    if own_network:
        enter_own_network()
    Path("peer.toml").write_text(CONFIG + settings)
    clusters: dict[str, Cluster] = {}
    for name in CLUSTERS:
        first = clusters.get(CLUSTERS[0])
        flags = ["--join", f"{starling(first.name, 'peer', 'token')['token']}@{first.address}"] if first else []
        address = "127.0.0.1:0"
        if hosts:
            address = f"{hosts[0]}:{7420 + len(clusters)}"
            flags = [flag.replace(*hosts) for flag in [*flags, "--advertise", address]]
        group = 60_000 + len(clusters) if own_network else None
        clusters[name] = Cluster(name, *flags, group=group, address=address, kind=(kinds or {}).get(name, ()))
        stack.callback(clusters[name].kill)
    for name in CLUSTERS:
        # A peer refuses jobs until it has heard from the members that have just joined.
        until(f"{name} sees all peers alive", partial(sees_all_alive, name))
    return clusters


@contextmanager
def sandbox() -> Iterator[ExitStack]:
    """Enters a temporary folder, in which the caller's own settings do not apply."""
    if os.geteuid() != 0:
        sys.exit("run this as root, because each cluster gets a PID namespace")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    for name in [name for name in os.environ if name.startswith(("STARLING_", "XDG_"))]:
        del os.environ[name]
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        os.chdir(folder)
        os.environ["HOME"] = folder
        yield stack
