#!/usr/bin/env python3
"""Measures how long a checkpoint takes to become durable, and how long a move takes, beside a synced copy.
For a gang, it counts the megabytes that the peer reads and sends instead.

Usage: STARLING_BINARY=target/release/starling benches/checkpoint.py [OPTIONS]
The disk needs room for seven times the largest size. docs/development/benchmarks.md has the method.
"""

import argparse
import itertools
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

from common import long_link
from common.mesh import (
    BINARY,
    CLUSTERS,
    CONFIG,
    Cluster,
    enter_own_network,
    sandbox,
    starling,
    start_mesh,
    until,
)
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


def submit(stack: ExitStack, script: str, megabytes: int, **keys: object) -> socket.socket:
    inbox = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    inbox.bind(("127.0.0.1", 0))
    inbox.settimeout(600)
    shutil.copytree(COMMON, "code")
    spec = {
        "run": ["python3", script, str(inbox.getsockname()[1]), str(megabytes)],
        "workdir": "./code",
        "checkpoint": "auto",
        "resources": {"gpus": 1},
        "max_runtime": "30m",
    }
    Path("job.json").write_text(json.dumps({"name": "train", **spec, **keys}))
    starling(CLUSTERS[0], "submit", "job.json")
    return inbox


def measure_gang(stack: ExitStack, megabytes: int, ranks: int, own_shards: bool) -> dict[str, float]:
    Path("peer.toml").write_text(f"{CONFIG}[machines]\nlisten = '127.0.0.1:0'\n")
    cluster = Cluster(CLUSTERS[0], "--backend", "machines")
    stack.callback(cluster.kill)
    for rank in range(ranks):
        line = ["nsenter", f"--target={cluster.init}", "--pid", "--mount", "--wd", BINARY, "agent", "--name", f"m{rank}"]
        line += ["--state-dir", os.path.abspath(f"m{rank}"), "--virtual-gpus", "H100:1"]
        line += ["--join", starling(cluster.name, "node", "token")["join"]]
        subprocess.Popen(line, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def gpus() -> int:
        return sum(model["free"] for model in starling(cluster.name, "cluster", "list")["clusters"][0]["gpus"].values())

    until("the agents have joined", lambda: gpus() == ranks)
    checkpoint = {"shards": "shard-{node}"} if own_shards else "auto"
    inbox = submit(stack, "gang_job.py", megabytes, nodes=ranks, retries=1, checkpoint=checkpoint)
    read, written = [], []
    for _ in range(4):
        waiting = [inbox.recvfrom(10)[1] for _ in range(ranks)]
        counts = Path(f"/proc/{cluster.peer}/io").read_text().split()
        read.append(int(counts[1]) / 1e6)
        written.append(int(counts[3]) / 1e6)
        for address in waiting:
            inbox.sendto(b"go", address)
    return {"first_commit": read[1] - read[0], "restore": written[2] - written[1], "later_commit": read[3] - read[2]}


def measure(stack: ExitStack, megabytes: int, round_trip_ms: int) -> dict[str, float]:
    if round_trip_ms:
        enter_own_network()
        long_link.create(stack, round_trip_ms)
    clusters = start_mesh(stack, hosts=(long_link.NEAR, long_link.FAR) if round_trip_ms else None)
    copy = synced_copy(megabytes)
    rates = {"plain_mbit": long_link.plain_rate(megabytes, 16)} if round_trip_ms else {}
    inbox = submit(stack, "checkpoint_job.py", megabytes)
    committing = time_of("committing", inbox)
    if round_trip_ms:
        rates["mbit"] = long_link.rate_of_next(megabytes)
    durable = time_of("durable", inbox)
    starling(CLUSTERS[0], "move", "train")
    exiting, resumed = time_of("exiting", inbox), time_of("resumed", inbox)
    time_of("intact", inbox)
    memory = max(map(peak_megabytes, clusters.values()))
    return {"copy": copy, "durable": durable - committing, "move": resumed - exiting, "memory": memory, **rates}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[500, 1000, 5000], help="sizes of the checkpoint")
    parser.add_argument("--rounds", type=int, default=3, help="the figures are the medians of so many rounds")
    parser.add_argument("--round-trip-ms", type=int, default=0, help="the distance between the peers")
    parser.add_argument("--ranks", type=int, nargs="+", default=[1], help="with more than 1, each size is that of a shard")
    parser.add_argument("--own-shards", action="store_true", help="each rank restores only its own shard")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if min(args.rounds, *args.megabytes, *args.ranks) < 1:
        parser.error("each number must be at least 1")
    if args.round_trip_ms < 0 or (max(args.ranks) > 1 and (1 in args.ranks or args.round_trip_ms)):
        parser.error("give either a round trip of at least 0, or gangs of at least 2 ranks")
    results = []
    for megabytes, ranks in itertools.product(args.megabytes, args.ranks):
        rounds = []
        for _ in range(args.rounds):
            with sandbox() as stack:
                if ranks > 1:
                    rounds.append(measure_gang(stack, megabytes, ranks, args.own_shards))
                else:
                    rounds.append(measure(stack, megabytes, args.round_trip_ms))
            print(f"{megabytes} MB:", *(f"{key} {value:.2f}" for key, value in rounds[-1].items()), file=sys.stderr)
        medians = {key: statistics.median(one[key] for one in rounds) for key in rounds[0]}
        results.append({"megabytes": megabytes, "ranks": ranks, **medians})
    table = ["".join(f"{key:>14}" for key in results[0])]
    table += ["".join(f"{round(value, 2):14}" for value in result.values()) for result in results]
    print(json.dumps({"bench": "checkpoint", "results": results}) if args.json else "\n".join(table))


main()
