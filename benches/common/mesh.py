"""Three peers on loopback, with their state folders in the current folder. It needs root."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

BINARY = str(Path(os.environ.get("STARLING_BINARY", "target/release/starling")).resolve())
CLUSTERS = ["berlin", "oslo", "paris"]
GPUS = 2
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


class Cluster:
    """A peer in a PID namespace of its own, so that one signal ends it with all of its jobs."""

    def __init__(self, name: str, *flags: str) -> None:
        self.name, self.address = name, "127.0.0.1:0"
        self.start(*flags)

    def start(self, *flags: str) -> None:
        log = Path(f"{self.name}.log")
        # The shell reaps orphans, as a machine's init does.
        line = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", '"$@" & wait', "sh"]
        line += [BINARY, "up", "--name", self.name, "--state-dir", os.path.abspath(self.name), "--config", "peer.toml"]
        line += ["--listen", self.address, "--virtual-gpus", f"H100:{GPUS}", *flags]
        with log.open("w") as file:
            self.process = subprocess.Popen(line, stdout=file, stderr=file)
        try:
            until(f"{self.name} is up", lambda: "is up" in log.read_text() or self.process.poll() is not None)
            self.address = starling(self.name, "peer", "show")["listen"]
        except BaseException:
            print(log.read_text(), file=sys.stderr)
            self.kill()
            raise

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


def start_mesh(stack: ExitStack) -> dict[str, Cluster]:
    Path("peer.toml").write_text(CONFIG)
    clusters: dict[str, Cluster] = {}
    for name in CLUSTERS:
        first = clusters.get(CLUSTERS[0])
        flags = ["--join", f"{starling(first.name, 'peer', 'token')['token']}@{first.address}"] if first else []
        clusters[name] = Cluster(name, *flags)
        stack.callback(clusters[name].kill)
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
