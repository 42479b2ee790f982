#!/usr/bin/env python3
"""Compares a start on an agent with a local start, and measures what idle agents cost, all on loopback.

Usage: STARLING_BINARY=target/release/starling benches/agents.py [--rounds 30] [--agents 200] [--seconds 60] [--json]
A start lasts from the submit request to the job's first instruction. Both peers have the default settings.
"""

import argparse
import http.client
import json
import os
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from statistics import median

BINARY = str(Path(os.environ.get("STARLING_BINARY", "target/release/starling")).resolve())
GPUS = ["--virtual-gpus", "H100:8"]


def ask(peer, path, body=None):
    with closing(http.client.HTTPConnection("localhost")) as api:
        api.sock = socket.socket(socket.AF_UNIX)
        api.sock.settimeout(60)
        api.sock.connect(f"{peer}/api.sock")
        api.request("POST" if body else "GET", path, body and json.dumps(body), {"Content-Type": "application/json"})
        response = api.getresponse()
        if response.status >= 300:
            raise RuntimeError(f"{path}: {response.read().decode()}")
        return json.load(response)


def until(what, holds):
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        time.sleep(0.2)
        with suppress(OSError):
            if holds():
                return
    logs = {line for log in Path().glob("*.log") for line in log.read_text().splitlines()[-1:]}
    raise TimeoutError("\n".join([f"waited in vain until {what}", *sorted(logs)]))


def start(stack, name, *words):
    with open(f"{name}.log", "w") as log:
        line = [BINARY, *words, "--name", name, "--state", os.path.abspath(name)]
        process = stack.enter_context(subprocess.Popen(line, stdout=log, stderr=log))
    stack.callback(process.kill)
    return process.pid


def start_peer(stack, name, settings, *flags):
    Path(f"{name}.toml").write_text(f"listen = '127.0.0.1:0'\n[api]\nlisten = 'off'\n{settings}")
    pid = start(stack, name, "up", "--config", f"{name}.toml", *flags)
    until(f"{name} answers", lambda: ask(name, "/v1/peer"))
    return pid


def ready_agents():
    return sum(node["state"] == "ready" for node in ask("lab", "/v1/nodes")["nodes"])


def add_agents(stack, numbers):
    join = ask("lab", "/v1/nodes/tokens", {"ttl_ms": 600_000, "uses": len(numbers)})["join"]
    pids = [start(stack, f"m{number}", "agent", "--join", join, *GPUS) for number in numbers]
    until("the agents are ready", lambda: ready_agents() == numbers.stop)
    return pids


def start_ms(peer):
    begun = time.time_ns()
    job = ask(peer, "/v1/jobs", {"run": ["date", "+%s%N"], "resources": {"gpus": 1}})["id"]
    until("the job succeeds", lambda: ask(peer, f"/v1/jobs/{job}")["state"] == "succeeded")
    return (int(subprocess.check_output([BINARY, "--state", os.path.abspath(peer), "logs", job])) - begun) / 1e6


def cpu_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def megabytes(pid, key):
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{key}:")[2].split()[0]) * 1024 / 1e6


def measure(stack, args):
    local = start_peer(stack, "single", "", *GPUS)
    lab = start_peer(stack, "lab", "[machines]\nlisten = '127.0.0.1:0'\n")
    agents = add_agents(stack, range(1))
    # They take turns, so that both meet the same load. The first round only warms up.
    rounds = [(start_ms("single"), start_ms("lab")) for _ in range(args.rounds + 1)][1:]
    here, there = map(median, zip(*rounds, strict=True))
    figures = {"local_start_ms": here, "agent_start_ms": there, "start_ratio": there / here}
    figures["load_at_starts"] = os.getloadavg()[0]
    while len(agents) < args.agents:
        agents += add_agents(stack, range(len(agents), min(len(agents) + 10, args.agents)))
    before = {pid: cpu_seconds(pid) for pid in [local, lab, *agents]}
    time.sleep(args.seconds)
    percent = {pid: 100 * (cpu_seconds(pid) - used) / args.seconds for pid, used in before.items()}
    if ready_agents() != len(agents):
        raise RuntimeError("some agents dropped out while they were idle")
    return figures | {
        "agents": len(agents),
        "peer_cpu_percent": percent[lab],
        "local_peer_cpu_percent": percent[local],
        "agent_cpu_percent": median(percent[pid] for pid in agents),
        "agent_rss_mb": median(megabytes(pid, "VmRSS") for pid in agents),
        "agent_anonymous_mb": median(megabytes(pid, "RssAnon") for pid in agents),
        "agent_rss_after_jobs_mb": megabytes(agents[0], "VmRSS"),
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=30, help="starts of each kind")
    parser.add_argument("--agents", type=int, default=200, help="number of idle agents")
    parser.add_argument("--seconds", type=int, default=60, help="how long they are idle")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if min(args.rounds, args.agents, args.seconds) < 1:
        parser.error("each number must be at least 1")
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        os.chdir(folder)
        for name in [name for name in os.environ if name.startswith(("STARLING_", "XDG_"))]:
            del os.environ[name]
        os.environ["HOME"] = folder
        figures = measure(stack, args)
    table = "\n".join(f"{name:26}{value:8.2f}" for name, value in figures.items())
    print(json.dumps({"bench": "agents", **figures}) if args.json else table)


main()
