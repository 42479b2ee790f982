"""Three peers in the current folder, for the scripts that test services. The binary is the script's first argument."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

BINARY = Path(sys.argv[1]).resolve()
# Requests enter at ENTRY, which runs no replica.
ENTRY, SERVING = "berlin", ("oslo", "paris")
PATIENCE_SECONDS = 300

# The GPUs are only declared.
CONFIG = """
[api]
listen = "off"
[ingress]
listen = "127.0.0.1:0"
[services]
allow_public = true
[[nodes]]
name = "node"
gpu = "L4"
gpus = 4
"""


def starling(*arguments: str) -> Any:
    command: list[str | Path] = [BINARY, "--state", ENTRY, "--json", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False)
    assert done.returncode == 0, f"starling {' '.join(arguments)} failed:\n{done.stdout}{done.stderr}"
    return json.loads(done.stdout)


def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.5)


def kill(cluster: str) -> None:
    """Kills a cluster's peer, guards and replicas, whose command lines all name its state folder."""
    state = bytes(Path(cluster).resolve())
    for process in sorted(int(path.name) for path in Path("/proc").glob("[0-9]*")):
        with suppress(OSError):
            if state in Path(f"/proc/{process}/cmdline").read_bytes():
                os.kill(process, signal.SIGKILL)


@contextmanager
def peer(name: str, *flags: str) -> Iterator[None]:
    command: list[str | Path] = [BINARY, "up", "--name", name, "--state", Path(name).resolve(), "--config", "peer.toml", *flags]
    log = Path(f"{name}.log")
    with log.open("w") as file:
        process = subprocess.Popen([*command, "--listen", "127.0.0.1:0"], stdout=file, stderr=file)
    try:
        until(f"{name} is up", lambda: "is up" in log.read_text() or process.poll() is not None)
        assert process.poll() is None, f"{name} did not start"
        yield
    except BaseException:
        print(f"The log of {name}:\n{log.read_text()}")
        raise
    finally:
        kill(name)
        process.wait()


@contextmanager
def mesh() -> Iterator[None]:
    Path("peer.toml").write_text(CONFIG)
    with ExitStack() as peers:
        peers.enter_context(peer(ENTRY))
        address = starling("peer")["listen"]
        for name in SERVING:
            peers.enter_context(peer(name, "--join", f"{starling('token', 'create')['token']}@{address}"))
        until("all have reported", lambda: sum(bool(c["nodes"]) for c in starling("clusters")["clusters"]) == 3)
        yield
