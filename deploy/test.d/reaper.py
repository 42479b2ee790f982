"""Runs a command, measures the CPU time of all its processes, and ends those that it leaves behind.

    reaper.py FILE COMMAND...    writes the exit code, the seconds and the CPU-seconds to FILE

As a subreaper, this process inherits every orphan of the command, even a daemon in a session of its own.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import IO, NamedTuple

PR_SET_CHILD_SUBREAPER = 36
# How long a process may take to end after the command. A job outlives its peer by its grace period, which is 120 s.
GRACE_SECONDS = float(os.environ.get("STARLING_TEST_GRACE", "150"))


class Outcome(NamedTuple):
    code: int
    seconds: float
    cpu_seconds: float


def children(parent: int) -> dict[int, str]:
    """The command lines of a process's children, by id, except the one that podman keeps for the whole account."""
    found = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            name, fields = (folder / "stat").read_bytes().rsplit(b")", 1)
            if int(fields.split()[1]) == parent and not name.endswith((b"(podman pause", b"(catatonit")):
                found[int(folder.name)] = (folder / "cmdline").read_text(errors="replace").replace("\0", " ")
    return found


def print_descendants(parent: int, log: IO[str], indent: str = "  ") -> None:
    """Shows what a stuck command was running, and where in the kernel each process waits."""
    for pid, line in children(parent).items():
        with contextlib.suppress(OSError):
            print(f"{indent}[{Path(f'/proc/{pid}/wchan').read_text()}] {line[:300]}", file=log, flush=True)
        print_descendants(pid, log, indent + "  ")


def all_end_within(seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    try:
        while time.monotonic() < deadline:
            if os.waitpid(-1, os.WNOHANG)[0] != 0:
                continue
            time.sleep(0.1)
            if not children(os.getpid()):
                return True
    except ChildProcessError:
        return True
    return False


def run(command: list[str], log: IO[str], timeout_seconds: int = 0) -> Outcome:
    """Call this once in a process that has no other children. A process that is left behind fails the command."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "this process cannot become a subreaper")
    # These signals go to the whole process group. The command ends of them, and this process then cleans up.
    signals: list[int] = []
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: signals.append(received))
    # A blocked signal is inherited, and `perf` blocks the one that resizes a terminal.
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    begun = time.monotonic()
    child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def give_up(*_: object) -> None:
        print(f"error: it did not end within {timeout_seconds} s, and is now killed", file=log, flush=True)
        print_descendants(os.getpid(), log)
        os.kill(child.pid, signal.SIGKILL)

    signal.signal(signal.SIGALRM, give_up)
    signal.alarm(timeout_seconds)
    while child.returncode is None:
        pid, status = os.wait()
        if pid == child.pid:
            child.returncode = os.WEXITSTATUS(status) if os.WIFEXITED(status) else 128 + os.WTERMSIG(status)
    signal.alarm(0)
    code, grace = child.returncode, 10 if signals else GRACE_SECONDS
    while not all_end_within(grace):
        code, grace = code or 1, 0.5
        for pid, line in children(os.getpid()).items():
            print(f"error: a process was left behind, and is now killed: {line[:300]}", file=log, flush=True)
            os.kill(pid, signal.SIGKILL)
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return Outcome(code, time.monotonic() - begun, usage.ru_utime + usage.ru_stime)


if __name__ == "__main__":
    outcome = run(sys.argv[2:], sys.stdout)
    Path(sys.argv[1]).write_text(f"{outcome.code} {outcome.seconds:.0f} {outcome.cpu_seconds:.0f}\n")
