#!/usr/bin/env python3
"""Measures a real peer that runs many jobs on many imitated machines.

Usage: STARLING_BINARY=target/release/starling benches/scale.py [OPTIONS]
docs/development/benchmarks.md has the method.
"""

import argparse
import asyncio
import gc
import logging
import os
import random
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from statistics import median

from common.imitated import GPUS, RACK, Machine, World
from common.load import ask, command_ms, fetch, megabytes, show, submit, ticks_seconds
from common.mesh import BINARY, CLUSTERS, Cluster, sandbox, start_mesh

PEER, *OTHERS = CLUSTERS
SETTINGS = "[machines]\nlisten = '127.0.0.1:0'\n[timing]\ngrace = '45s'\n"
JOB = {"name": "train", "run": ["python", "train.py"], "resources": {"gpus": 1}}
# A job's mean length in seconds, which sets the turnover.
JOB_SECONDS = 1_000
STAGES = ["steady", "views", "restart", "rack", "failover"]
PATIENCE = 600


class Bench:
    def __init__(self, clusters: dict[str, Cluster], args: argparse.Namespace) -> None:
        self.clusters, self.args = clusters, args
        self.world = World(subprocess.check_output([BINARY, "--version"], text=True).split()[1])
        self.machines: list[Machine] = []
        self.figures: dict[str, float] = {}

    def note(self, name: str, value: float) -> None:
        self.figures[name] = value
        print(f"{name} is {value:.2f}.", file=sys.stderr)

    async def until(self, what: str, holds: Callable[[], bool], every: float = 0.2) -> None:
        deadline = time.monotonic() + PATIENCE
        while not await asyncio.to_thread(holds):
            if self.world.faults or time.monotonic() > deadline:
                raise RuntimeError(f"waited in vain until {what}; {len(self.world.running)} run; {self.world.faults[:3]}")
            await asyncio.sleep(every)

    def ready(self, peer: str) -> int:
        return sum(node["state"] == "ready" and node["cluster"] == peer for node in ask(peer, "/v1/nodes")["nodes"])

    async def join(self, peer: str, count: int) -> None:
        join = (await asyncio.to_thread(ask, peer, "/v1/nodes/tokens", {"ttl_ms": 3_600_000, "uses": count}))["join"]
        for _ in range(count):
            self.machines.append(Machine(self.world, len(self.machines), join))
            await asyncio.sleep(0.01)
        await self.until(f"the machines of {peer} are ready", lambda: self.ready(peer) == count, 1)

    async def all_run(self, since: float) -> float:
        await self.until("all jobs run", lambda: len(self.world.running) >= self.args.jobs)
        return time.monotonic() - since

    async def start(self) -> None:
        await self.join(PEER, self.args.machines)
        began = time.monotonic()
        await asyncio.to_thread(submit, PEER, JOB, self.args.jobs)
        self.note("starts_per_second", self.args.jobs / await self.all_run(began))

    async def turn_over(self) -> None:
        """Ends one job after another, and submits as many."""
        due = time.monotonic()
        while True:
            due += JOB_SECONDS / self.args.jobs
            await asyncio.sleep(due - time.monotonic())
            random.choice([*self.world.running.values()]).end({"kind": "exited", "value": 0})
            await asyncio.to_thread(submit, PEER, JOB, 1)

    async def steady(self) -> None:
        turnover = self.world.spawn(self.turn_over())
        await asyncio.sleep(self.args.seconds / 3)
        pids = [cluster.peer for cluster in self.clusters.values()] + [os.getpid()]
        before, began = [ticks_seconds(pid) for pid in pids], time.monotonic()
        samples, lines = self.world.samples, self.world.lines
        await asyncio.sleep(self.args.seconds)
        self.note("samples_per_second", (self.world.samples - samples) / self.args.seconds)
        self.note("log_lines_per_second", (self.world.lines - lines) / self.args.seconds)
        peer, *others, own = [100 * (ticks_seconds(pid) - used) / (time.monotonic() - began) for pid, used in zip(pids, before)]
        turnover.cancel()
        self.note("peer_cpu_percent", peer)
        self.note("other_peer_cpu_percent", max(others))
        self.note("imitation_cpu_percent", own)
        self.note("peer_mb", megabytes(pids[0], "VmRSS"))

    async def views(self) -> None:
        job = next(iter(self.world.running))

        def page_ms(path: str) -> float:
            times = []
            for _ in range(5):
                began = time.monotonic()
                fetch(PEER, path)
                times.append(1e3 * (time.monotonic() - began))
            return median(times)

        commands = {"list": ["jobs"], "why": ["why", job], "top": ["top", "--once"], "nodes": ["node", "list"]}
        for name, words in commands.items():
            self.note(f"{name}_ms", await asyncio.to_thread(command_ms, PEER, *words))
        pages = {"metrics": "/metrics", "home": "/", "jobs": "/jobs", "job": f"/jobs/{job}", "cluster": f"/clusters/{PEER}"}
        for name, path in pages.items():
            self.note(f"{name}_page_ms", await asyncio.to_thread(page_ms, path))

    async def restart(self) -> None:
        began, starts = time.monotonic(), self.world.starts
        await asyncio.to_thread(self.clusters[PEER].reboot_peer, 0)
        [job] = await asyncio.to_thread(submit, PEER, JOB, 1)

        def is_served() -> bool:
            return job in self.world.running and all(rank.renewed_at > began for rank in [*self.world.running.values()])

        await self.until("all leases are renewed, and a new job runs", is_served)
        self.note("restart_s", time.monotonic() - began)
        self.note("restart_restarted_jobs", self.world.starts - starts - 1)
        self.note("peer_peak_mb", megabytes(self.clusters[PEER].peer, "VmHWM"))

    async def rack(self) -> None:
        fullest = max(self.machines[: self.args.machines], key=lambda machine: len(machine.ranks)).number // RACK
        running, began = {*self.world.running}, time.monotonic()
        for machine in self.machines[fullest * RACK :][:RACK]:
            machine.lose_power()
        self.note("rack_jobs", len(running) - len(self.world.running))
        await self.until("the rack's jobs run again", lambda: running <= self.world.running.keys())
        self.note("rack_s", time.monotonic() - began)

    async def failover(self) -> None:
        for peer in OTHERS:
            await self.join(peer, self.args.machines // 2)
        running, began = {*self.world.running}, time.monotonic()
        os.kill(self.clusters[PEER].init, signal.SIGKILL)
        for machine in self.machines[: self.args.machines]:
            machine.lose_power()
        await self.until("a job runs again", lambda: bool(self.world.running))
        self.note("failover_first_s", time.monotonic() - began)
        await self.until("the cluster's jobs run again", lambda: running <= self.world.running.keys())
        self.note("failover_last_s", time.monotonic() - began)

    async def run(self) -> dict[str, float]:
        for stage in ["start", *self.args.only]:
            pauses = self.world.pauses
            await getattr(self, stage)()
            self.note(f"{stage}_paused_jobs", self.world.pauses - pauses)
        if self.world.faults:
            raise RuntimeError(f"these faults were seen: {self.world.faults[:10]}")
        return self.figures | {"pauses": self.world.pauses}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--machines", type=int, default=1_000, help=f"each with {GPUS} GPUs, in racks of {RACK}")
    parser.add_argument("--jobs", type=int, default=10_000, help="each with one GPU")
    parser.add_argument("--seconds", type=int, default=60, help="how long the steady state is measured")
    parser.add_argument("--only", nargs="+", choices=STAGES, default=STAGES, help="the stages after the start")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if not 0 < args.jobs < (args.machines - RACK) * GPUS or args.seconds < 1:
        parser.error("the jobs must fit on the machines without one rack, and --seconds must be at least 1")
    # Thousands of connections break when their peer is killed, and each would be reported.
    logging.getLogger("asyncio").setLevel(logging.ERROR)
    # The collector would stop all imitations at once, again and again, for objects that stay.
    gc.set_threshold(200_000)
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with sandbox() as stack:
        clusters = start_mesh(stack, SETTINGS, own_network=True, kinds=dict.fromkeys(CLUSTERS, ("--backend", "machines")))
        figures = asyncio.run(Bench(clusters, args).run())
    show(figures, args.json)


main()
