#!/usr/bin/env python3
"""Measures how long a checkpoint takes to become durable, and how long a move takes, beside a synced copy.

Usage: STARLING_BINARY=target/release/starling benches/checkpoint.py [OPTIONS]
The disk needs room for seven times the largest size. docs/development/benchmarks.md has the method.
"""

import argparse
import json
import os
import shutil
import socket
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from common.mesh import CLUSTERS, Cluster, sandbox, starling, start_mesh
from common.random_file import write_random

COMMON = Path(__file__).resolve().parent / "common"


def synced_copy(megabytes: int) -> float:
    os.sync()
    write_random(Path("original"), megabytes)
    began = time.monotonic()
    subprocess.run("cp original copy && sync copy", shell=True, check=True)
    seconds = time.monotonic() - began
    os.remove("original")
    os.remove("copy")
    os.sync()
    return seconds


def peak_megabytes(cluster: Cluster) -> float:
    pid = cluster.process.pid
    # The peer is the first child of the namespace's shell.
    for _ in range(2):
        pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024 / 1e6


def time_of(expected: str, inbox: socket.socket) -> float:
    event, at = json.loads(inbox.recv(1_000))
    if event != expected:
        raise RuntimeError(f"the job reported {event!r} instead of {expected!r}")
    return float(at)


def measure(stack: ExitStack, megabytes: int) -> dict[str, float]:
    clusters = start_mesh(stack)
    copy = synced_copy(megabytes)
    inbox = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    inbox.bind(("127.0.0.1", 0))
    inbox.settimeout(600)
    shutil.copytree(COMMON, "code")
    spec = {
        "run": ["python3", "checkpoint_job.py", str(inbox.getsockname()[1]), str(megabytes)],
        "workdir": "./code",
        "checkpoint": "auto",
        "resources": {"gpus": 1},
        "max_runtime": "30m",
    }
    Path("job.json").write_text(json.dumps({"name": "train", **spec}))
    starling(CLUSTERS[0], "submit", "job.json")
    committing, durable = time_of("committing", inbox), time_of("durable", inbox)
    starling(CLUSTERS[0], "move", "train")
    exiting, resumed = time_of("exiting", inbox), time_of("resumed", inbox)
    time_of("intact", inbox)
    memory = max(map(peak_megabytes, clusters.values()))
    return {"copy": copy, "durable": durable - committing, "move": resumed - exiting, "memory": memory}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[500, 1000, 5000], help="sizes of the checkpoint")
    parser.add_argument("--rounds", type=int, default=3, help="the figures are the medians of so many rounds")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if min(args.rounds, *args.megabytes) < 1:
        parser.error("each number must be at least 1")
    results = []
    for megabytes in args.megabytes:
        rounds = []
        for _ in range(args.rounds):
            with sandbox() as stack:
                rounds.append(measure(stack, megabytes))
            print(f"{megabytes} MB:", *(f"{key} {value:.2f}" for key, value in rounds[-1].items()), file=sys.stderr)
        medians = {key: statistics.median(one[key] for one in rounds) for key in rounds[0]}
        results.append({"megabytes": megabytes, **medians})
    row = "{megabytes:6}{copy:9.2f}{durable:12.2f}{move:9.2f}{memory:12.0f}"
    table = ["    MB  copy, s  durable, s  move, s  memory, MB", *(row.format(**result) for result in results)]
    print(json.dumps({"bench": "checkpoint", "results": results}) if args.json else "\n".join(table))


main()
