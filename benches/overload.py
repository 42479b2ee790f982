#!/usr/bin/env python3
"""Fills one machine with sleeping jobs, freezes their peer until their leases have expired, and thaws it.

Usage: STARLING_BINARY=target/release/starling benches/overload.py [OPTIONS]
It fails if a submit fails, or if a job is lost, restarts or loses its lease early.
docs/development/benchmarks.md has the method.
"""

import argparse
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from common.load import ask, command_ms, cpu_seconds, show, submit, ticks_seconds
from common.mesh import CLUSTERS, Cluster, sandbox, start_mesh

PEER = CLUSTERS[0]
CONFINE = Path(__file__).resolve().parents[1] / "simulations/real/harness/confine.sh"
# A job has its own process, and eight threads in two supervising processes and its sandbox's first.
TASKS_PER_JOB = 12
MIB_PER_JOB = 8


def confine(args: argparse.Namespace) -> None:
    """Goes on inside cgroups that limit processor time, processes and memory, and that end with this program."""
    if "STARLING_TEST_RIG" not in os.environ:
        limits = {"STARLING_RIG_CORES": "2", "STARLING_RIG_TASKS": str(2_000 + args.others + TASKS_PER_JOB * args.jobs)}
        memory = str(2_048 + MIB_PER_JOB * args.jobs)
        os.execve(CONFINE, [str(CONFINE), "start", memory, sys.executable, "-B", *sys.argv], os.environ | limits)


def until(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 600
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited in vain until {what}")
        time.sleep(1)


def logs_with(text: str) -> int:
    return sum(text in log.read_text() for log in Path(PEER).glob("attempts/*/logs/rank-0.*") if log.suffix in (".out", ".err"))


def children(pid: int) -> list[int]:
    return [int(child) for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]


def reads(pid: int) -> int:
    return int(Path(f"/proc/{pid}/io").read_text().partition("syscr:")[2].split()[0])


def check(holds: bool, what: str) -> None:
    if not holds:
        sys.exit(f"error: {what}")


def percent(pids: list[int], seconds: int, used: Callable[[int], float]) -> Callable[[], float]:
    before = sum(map(used, pids))
    return lambda: 100 * (sum(map(used, pids)) - before) / seconds


def measure(cluster: Cluster, args: argparse.Namespace) -> dict[str, float]:
    figures: dict[str, float] = {}

    def note(name: str, value: float) -> None:
        figures[name] = value
        print(f"{name} is {value:.2f}.", file=sys.stderr)

    began = time.monotonic()
    spec = {"run": ["sh", "-c", "echo began; exec sleep 3600"], "resources": {"cpus": 0.001}}
    jobs = submit(PEER, spec, args.jobs)
    note("submit_s", time.monotonic() - began)
    until("all jobs run", lambda: logs_with("began") == args.jobs)
    note("start_s", time.monotonic() - began)
    reapers = children(cluster.peer)
    guards = [guard for reaper in reapers for guard in children(reaper)]
    check(len(guards) == args.jobs, f"{len(guards)} supervisors were found")
    if args.others:
        others = f"for _ in $(seq {args.others}); do sleep 3600 & done"
        subprocess.run(["nsenter", f"--target={cluster.init}", "--pid", "sh", "-c", others], check=True)
    if args.seconds:
        # A young job's supervisor still checks often whether it could pause the job.
        time.sleep(args.seconds)
        supervisors, peer = percent(reapers + guards, args.seconds, cpu_seconds), percent([cluster.peer], args.seconds, ticks_seconds)
        time.sleep(args.seconds)
        note("peer_cpu_percent", peer())
        note("supervisors_cpu_percent", supervisors())
    check(logs_with("is paused") == 0, "some jobs have lost their lease although their peer ran")

    before = [reads(guard) for guard in guards]
    os.kill(cluster.peer, signal.SIGSTOP)
    time.sleep(args.grace)
    until("all jobs are paused", lambda: logs_with("is paused") + len([*Path(PEER).glob("attempts/*/ended")]) >= args.jobs)
    ends = [file.read_text() for file in Path(PEER).glob("attempts/*/ended")]
    check(logs_with("is paused") == args.jobs, f"only {logs_with('is paused')} jobs were paused; the others ended like this: {ends[:5]}")
    # The other peers declare the lease expired a little later.
    time.sleep(args.grace / 3)
    began = time.monotonic()
    os.kill(cluster.peer, signal.SIGCONT)
    command_ms(PEER, "jobs", rounds=1)
    note("answer_after_thaw_s", time.monotonic() - began)
    until("all jobs go on", lambda: logs_with("goes on") + len([*Path(PEER).glob("attempts/*/ended")]) >= args.jobs)
    note("resume_after_thaw_s", time.monotonic() - began)
    check(logs_with("goes on") == args.jobs, f"only {logs_with('goes on')} jobs went on")
    note("most_reads_for_a_pause", max(reads(guard) - count for guard, count in zip(guards, before)))
    until("all jobs are listed as running", lambda: all(ask(PEER, f"/v1/jobs/{job}")["state"] == "running" for job in jobs))
    check(logs_with("began") == args.jobs, "some jobs have restarted")

    began = time.monotonic()
    for job in jobs:
        ask(PEER, f"/v1/jobs/{job}/cancel", {})
    until("all jobs have ended", lambda: not any(Path(f"/proc/{guard}").exists() for guard in guards))
    note("cancel_s", time.monotonic() - began)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=2_000)
    parser.add_argument("--others", type=int, default=0, help="further processes on the machine")
    parser.add_argument("--grace", type=int, default=45, help="the grace period in seconds")
    parser.add_argument("--seconds", type=int, default=60, help="how long the idle cost is measured, if at all")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if args.jobs < 1 or args.grace < 9 or min(args.others, args.seconds) < 0:
        parser.error("it takes at least one job, a grace period of at least 9 s, and no negative number")
    confine(args)
    timing = f"[timing]\ngrace = '{args.grace}s'\nrenew_every = '{min(args.grace // 9, 5)}s'\n"
    with sandbox() as stack:
        # The other two peers only hold records, so no job can move.
        clusters = start_mesh(stack, timing, kinds=dict.fromkeys(CLUSTERS[1:], ("--witness",)))
        figures = measure(clusters[PEER], args)
    show(figures, args.json)


main()
