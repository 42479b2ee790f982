"""Asks a peer over its socket, and reads what processes use."""

import http.client
import json
import os
import socket
import subprocess
import time
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Any

from .mesh import BINARY

BATCH = 64


def fetch(peer: str, path: str, body: object = None) -> bytes:
    with closing(http.client.HTTPConnection("localhost")) as api:
        api.sock = socket.socket(socket.AF_UNIX)
        api.sock.settimeout(120)
        api.sock.connect(f"{peer}/api.sock")
        text = None if body is None else json.dumps(body)
        api.request("POST" if text else "GET", path, text, {"Content-Type": "application/json"})
        response = api.getresponse()
        if response.status >= 300:
            raise RuntimeError(f"{path}: {response.read().decode()}")
        return response.read()


def ask(peer: str, path: str, body: object = None) -> Any:
    return json.loads(fetch(peer, path, body))


def submit(peer: str, spec: dict[str, Any], count: int) -> list[str]:
    """Returns the jobs' ids. Any refusal is an error."""
    ids = []
    for first in range(0, count, BATCH):
        for result in ask(peer, "/v1/submissions", {"jobs": [spec] * min(BATCH, count - first)})["jobs"]:
            if "id" not in result:
                raise RuntimeError(f"a submit has failed: {result}")
            ids.append(result["id"])
    return ids


def command_ms(peer: str, *words: str, rounds: int = 5) -> float:
    """The median time of a command, including its own start."""
    times = []
    for _ in range(rounds):
        began = time.monotonic()
        subprocess.run([BINARY, "--state-dir", os.path.abspath(peer), *words], stdout=subprocess.DEVNULL, check=True)
        times.append(1e3 * (time.monotonic() - began))
    return median(times)


def cpu_seconds(pid: int) -> float:
    """Summed over the living threads, because the process's own count is in whole ticks."""
    return sum(int(file.read_text().split()[0]) for file in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


def ticks_seconds(pid: int) -> float:
    """Includes the threads that have ended."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def megabytes(pid: int, key: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{key}:")[2].split()[0]) * 1024 / 1e6


def show(figures: dict[str, float], as_json: bool) -> None:
    print(json.dumps(figures) if as_json else "\n".join(f"{name:34}{value:10.2f}" for name, value in figures.items()))
