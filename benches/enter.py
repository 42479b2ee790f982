#!/usr/bin/env python3
"""Compares `starling exec` and rsync through two peers with OpenSSH's own server, all on loopback.

Usage: STARLING_BINARY=target/release/starling benches/enter.py [--rounds 30] [--mib 512] [--json]
It needs ssh, sshd and rsync. The user is logged in at one peer over TLS, and the job runs at the other.
"""

import argparse
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

BINARY = str(Path(os.environ.get("STARLING_BINARY", "target/release/starling")).resolve())
SSH = ["ssh", "-F", "ssh_config"]


def run(*words):
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=600, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(words)}: {done.stderr}{done.stdout}")
    return done.stdout


def admin(peer, line):
    return json.loads(run(BINARY, "--json", "--state", os.path.abspath(peer), *line.split()))


def when_ready(call, *arguments):
    deadline = time.monotonic() + 60
    while True:
        try:
            return call(*arguments)
        except RuntimeError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def start(stack, *words):
    process = stack.enter_context(subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
    stack.callback(process.terminate)


def start_job(stack):
    def up(name, *more):
        flags = f"--name {name} --listen 127.0.0.1:0 --api 127.0.0.1:0 --api-tls 127.0.0.1:0 --virtual-gpus H100:1"
        start(stack, BINARY, "up", "--state", os.path.abspath(name), *flags.split(), *more)
        return when_ready(admin, name, "peer")

    entry = up("entry")
    up("site", "--join", f"{admin('entry', 'token create')['token']}@{entry['listen']}")
    when_ready(admin, "entry", "user add ada --role member --tenant bench")
    token, root = admin("entry", "user token ada")["token"], admin("entry", "trust show")["fingerprint"]
    os.environ["STARLING_PEER"] = address = f"https://{entry['api_tls']}"
    run(BINARY, "login", address, "--fingerprint", root, "--token", token)
    job = json.loads(when_ready(run, BINARY, "--json", "run", "--cluster", "site", "--", "sleep", "1200"))["id"]
    stack.callback(subprocess.run, [BINARY, "wait", job, "--timeout", "1m"], capture_output=True)
    stack.callback(run, BINARY, "cancel", job)
    when_ready(run, BINARY, "exec", job, "--", "true")
    return job


def start_sshd(stack, sshd):
    """Both servers get the same cipher and key exchange, which are faster than OpenSSH's defaults."""
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "key")
    key = os.path.abspath("key")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    if os.getuid() == 0:
        os.makedirs("/run/sshd", exist_ok=True)
    Path("sshd_config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {key}\nAuthorizedKeysFile {key}.pub\n"
        f"AuthenticationMethods publickey\nStrictModes no\nPidFile none\nSetEnv HOME={os.getcwd()}\n"
    )
    start(stack, sshd, "-D", "-f", os.path.abspath("sshd_config"))
    direct = f"Host direct.starling\nProxyCommand none\nHostName 127.0.0.1\nPort {port}\nIdentityFile {key}\n"
    Path("ssh_config").write_text(direct + run(BINARY, "ssh-config") + "KexAlgorithms curve25519-sha256\n")
    when_ready(run, *SSH, "direct.starling", "true")


def seconds(rounds, commands):
    """The median time of each command. They take turns, so that both meet the same load."""
    times = [[], []]
    for _ in range(rounds):
        for taken, command in zip(times, commands, strict=True):
            begun = time.perf_counter()
            run(*command)
            taken.append(time.perf_counter() - begun)
    return [median(taken) for taken in times]


def measure(job, args):
    starts = [[BINARY, "exec", job, "--", "true"], [*SSH, "direct.starling", "true"]]
    rows = {"true, ms": [1e3 * taken for taken in seconds(args.rounds, starts)]}
    with open("file", "wb") as file:
        file.writelines(os.urandom(1 << 20) for _ in range(args.mib))
    rsync = ["rsync", "--whole-file", "--ignore-times", "--inplace", "-e", " ".join(SSH)]
    places = [f"{job}.starling:there", f"direct.starling:{os.getcwd()}/there"]
    for name, ends in (("up", [("file", place) for place in places]), ("down", [(place, "back") for place in places])):
        rows[f"rsync {name}, MiB/s"] = [args.mib / taken for taken in seconds(3, [[*rsync, *pair] for pair in ends])]
    run(*rsync, places[0], "back")
    run("cmp", "file", "back")
    return rows


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=30, help="runs of `true`")
    parser.add_argument("--mib", type=int, default=512, help="size of the file")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    sshd = shutil.which("sshd", path=os.environ["PATH"] + ":/usr/sbin") or sys.exit("install openssh-server")
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        os.chdir(folder)
        for name in [name for name in os.environ if name.startswith(("STARLING_", "XDG_"))]:
            del os.environ[name]
        os.environ.update(HOME=folder, no_proxy="127.0.0.1")
        job = start_job(stack)
        start_sshd(stack, sshd)
        rows = measure(job, args)
        events = json.loads(run(BINARY, "--json", "events", "--past", "--kind", "peer."))["events"]
    suspicions, load = sum(event["kind"].startswith("peer.suspect") for event in events), os.getloadavg()[0]
    if args.json:
        figures = {name: {"starling": ours, "ssh": theirs} for name, (ours, theirs) in rows.items()}
        print(json.dumps({"bench": "enter", **figures, "suspicions": suspicions, "load": load}))
        return
    print(f"{'median':20}{'Starling':>10}{'ssh':>10}{'ratio':>8}")
    for name, (ours, theirs) in rows.items():
        print(f"{name:20}{ours:10.1f}{theirs:10.1f}{ours / theirs:8.2f}")
    print(f"suspected peers: {suspicions}; load average {load:.1f} on {os.cpu_count()} cores")


main()
