#!/usr/bin/env python3
"""Measures the share of GPU time whose work is kept, while clusters are killed and drained in turn.

Usage: STARLING_BINARY=target/release/starling benches/goodput.py [OPTIONS]
Three peers with two virtual GPUs each run on loopback. docs/development/benchmarks.md has the method.
"""

import argparse
import json
import os
import shutil
import socket
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path

from common.mesh import CLUSTERS, GPUS, sandbox, starling, start_mesh, until

JOB = Path(__file__).resolve().parent / "common/goodput_job.py"


@dataclass
class Report:
    """What a job said last. The durations are seconds, over all attempts whose work was kept."""

    cluster: str
    worked: float
    writing: float
    unsaved: float
    started: float
    heard: float = field(default_factory=time.monotonic)


def listen(inbox: socket.socket, reports: dict[str, Report]) -> None:
    with suppress(OSError):
        while True:
            job, *figures = json.loads(inbox.recv(1_000))
            reports[job] = Report(*figures)


def start_jobs(stack: ExitStack, args: argparse.Namespace, count: int) -> dict[str, Report]:
    inbox = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    inbox.bind(("127.0.0.1", 0))
    reports: dict[str, Report] = {}
    threading.Thread(target=listen, args=(inbox, reports), daemon=True).start()
    os.mkdir("code")
    shutil.copy(JOB, "code")
    spec = {
        "run": ["python3", JOB.name, *map(str, [inbox.getsockname()[1], args.interval, args.megabytes])],
        "workdir": "./code",
        "checkpoint": "auto",
        "resources": {"gpus": 1, "cpus": 0.1},
        "on_lost_contact": {"grace": f"{args.grace}s"},
        "max_runtime": f"{args.every * args.faults + 900}s",
    }
    for number in range(count):
        Path("job.json").write_text(json.dumps({"name": f"train-{number}", **spec}))
        starling(CLUSTERS[0], "submit", "job.json")
        # Real jobs do not all save at the same moment.
        time.sleep(args.interval / count)
    until("all jobs run", lambda: len(reports) == count)
    return reports


def measure(stack: ExitStack, args: argparse.Namespace, has_spare: bool) -> dict[str, float]:
    clusters = start_mesh(stack)
    reports = start_jobs(stack, args, GPUS * (len(CLUSTERS) - has_spare))
    before, begun, unavoidable = dict(reports), time.monotonic(), 0.0
    restart = delay = 0.0
    for fault in range(args.faults):
        load = Counter(report.cluster for report in reports.values())
        turn = fault % len(CLUSTERS)
        name = max(CLUSTERS[turn:] + CLUSTERS[:turn], key=lambda name: load[name])
        is_kill = fault % 2 == 0
        print(f"fault {fault + 1} of {args.faults}: {name} is {'killed' if is_kill else 'drained'}", file=sys.stderr)
        idle = min(args.grace, args.outage) * is_kill if has_spare else args.outage
        unavoidable += sum(idle + report.unsaved * is_kill for report in reports.values() if report.cluster == name)
        struck = time.time()
        if is_kill:
            clusters[name].kill()
            time.sleep(args.outage)
            clusters[name].start()
        else:
            starling(name, "cluster", "drain", name)
            time.sleep(args.outage)
            starling(name, "cluster", "undrain", name)
        due = begun + (fault + 1) * args.every
        time.sleep(max(0, due - time.monotonic()))
        until("all jobs run again", lambda: all(report.heard > time.monotonic() - 5 for report in reports.values()))
        for job, report in reports.items():
            if is_kill and report.started > struck:
                freed = starling(name, "job", "show", job)["attempts"][-2]["ended_at_ms"] / 1000
                restart, delay = max(restart, report.started - struck), max(delay, report.started - freed)
    after = dict(reports)
    total = sum(after[job].heard - before[job].heard for job in after)
    unavoidable += sum(after[job].writing - before[job].writing for job in after)
    goodput = sum(after[job].worked - before[job].worked for job in after) / total
    bound = 1 - unavoidable / total
    shares = {"goodput": goodput, "bound": bound, "ratio": goodput / bound}
    return {"jobs": len(after), **shares, "restart": restart, "delay": delay}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--faults", type=int, default=2, help="kills and drains, in turn")
    parser.add_argument("--every", type=int, default=240, help="seconds from one fault to the next")
    parser.add_argument("--outage", type=int, default=180, help="seconds until the cluster is back")
    parser.add_argument("--grace", type=int, default=120, help="the jobs' grace period in seconds")
    parser.add_argument("--interval", type=int, default=60, help="seconds of work between checkpoints")
    parser.add_argument("--megabytes", type=int, default=200, help="size of a checkpoint, all of which changes")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if min(args.faults, args.outage, args.grace, args.interval, args.megabytes) < 1 or args.outage >= args.every:
        parser.error("each number must be at least 1, and --outage must be shorter than --every")
    results = {}
    for capacity in ["spare", "full"]:
        with sandbox() as stack:
            results[capacity] = measure(stack, args, capacity == "spare")
    row = "{:10}{jobs:5}{goodput:9.3f}{bound:7.3f}{ratio:7.3f}{restart:12.1f}{delay:10.1f}"
    header = "capacity   jobs  goodput  bound  ratio  restart, s  delay, s"
    table = [header, *(row.format(name, **got) for name, got in results.items())]
    print(json.dumps({"bench": "goodput", "options": vars(args), **results}) if args.json else "\n".join(table))


main()
