"""Follows the guides as a reader would: runs their commands in a terminal of 80 columns, and compares the output.

Each guide gets a machine of its own from sandbox.sh. page.py says how a set-up completes a page.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import re
import select
import shlex
import struct
import subprocess
import sys
import tempfile
import termios
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from page import HERE, PAGES, ROOT, Failure, Guide, Step, first_missing, read

UNSHARE = ["unshare", "--map-root-user", "--mount", "--uts", "--ipc", "--pid", "--kill-child"]
# Nothing takes so long unless it is broken.
STEP_SECONDS = int(os.environ.get("STARLING_STEP_SECONDS", "300"))
CLUSTER = str(HERE.parent / "kubernetes/cluster.sh")
CONFINE = [str(HERE.parent / "harness/confine.sh"), "start", "4096"]
DONE = "\x1e"


class Shell:
    """The reader's shell, which ends at the first command that fails."""

    def __init__(self, command: list[str]) -> None:
        self.terminal, inside = os.openpty()
        fcntl.ioctl(inside, termios.TIOCSWINSZ, struct.pack("4H", 50, 80, 0, 0))
        # In a session of its own it cannot prompt on the real terminal, but signals to this program miss it.
        command = ["setpriv", "--pdeathsig", "KILL", *command]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=inside, stderr=inside, start_new_session=True)
        os.close(inside)
        self.received = b""

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self.terminal)

    def note(self, text: str) -> None:
        self.received += f"{text}\n".encode()

    def screen(self, start: int = 0) -> str:
        text = re.sub(r"\x1b\[[\d;?]*[a-zA-Z]|\x1e|\r(?=\n)", "", self.received[start:].decode(errors="replace"))
        return re.sub(r".*\r", "", text)

    def receive(self, deadline: float) -> bool:
        if not select.select([self.terminal], [], [], max(0, deadline - time.monotonic()))[0]:
            return False
        try:
            self.received += os.read(self.terminal, 65536)
        except OSError:
            raise Failure("it failed") from None
        return True

    def run(self, code: str) -> None:
        start, deadline = len(self.received), time.monotonic() + STEP_SECONDS
        assert self.process.stdin
        self.process.stdin.write(f"eval {shlex.quote(code)} </dev/null; printf '{DONE}'\n".encode())
        self.process.stdin.flush()
        while DONE.encode() not in self.received[start:]:
            if not self.receive(deadline) or time.monotonic() > deadline:
                raise Failure(f"it did not end within {STEP_SECONDS} s")


def code_of(step: Step) -> str:
    if "file" in step.directives:
        return f"save {step.directives['file']} {shlex.quote(step.text)}"
    if "exits" in step.directives:
        return f"code=0; {{ {step.text}\n}} || code=$?; [ $code = {step.directives['exits']} ]"
    return re.sub(r" +#.*", "", step.text) + " &" if "background" in step.directives else step.text


def follow(guide: Guide, shell: Shell) -> None:
    place, block, printed, is_run, in_background = "the set-up", -1, "", True, False
    wrong = []
    if "terse" not in guide.flags and not any(step.kind == "output" for step in guide.steps):
        wrong.append("the page shows no output")
    try:
        shell.run(f"PATIENCE={STEP_SECONDS // 2}\n. /checkout/{HERE.relative_to(ROOT)}/common.sh\n{guide.setup}")
        for step in guide.steps:
            place = step.place
            if step.kind == "output":
                start, deadline = len(shell.received), time.monotonic() + STEP_SECONDS
                while is_run and (missing := first_missing(step.text, printed + shell.screen(start))):
                    if not (in_background and shell.receive(deadline)):
                        wrong.append(f"{place}: this line was not printed there: {missing}")
                        break
                continue
            if step.block != block:
                block, printed, is_run, in_background = step.block, "", True, False
            if "before" in step.directives:
                # Meanwhile, a program in the background may print what the page shows.
                start = len(shell.received)
                shell.run(step.directives["before"])
                printed += shell.screen(start) if in_background else ""
            is_run = is_run and not {"covered", "untested"} & step.directives.keys()
            shell.note(f"$ {step.text}" if is_run else f"(not run) {step.text}")
            start = len(shell.received)
            if is_run:
                shell.run(code_of(step))
            in_background |= "background" in step.directives or step.text.endswith("&")
            if "after" in step.directives:
                shell.run(step.directives["after"])
            printed += shell.screen(start)
    except Failure as failure:
        wrong.append(f"{place}: {failure}")
    if wrong:
        raise Failure("\n".join(wrong))


class Skipped(Exception):
    """This machine lacks something."""


def require(command: list[str]) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Skipped(" ".join(done.stderr.split()))


def memory_limit(guide: Guide) -> list[str]:
    """Gives the command that limits the memory of a guide's Slurm."""
    if "slurm" not in guide.flags:
        return []
    if os.geteuid() != 0:
        print("warning: this guide's Slurm has no memory limit, because only root can set one", flush=True)
        return []
    # The reader's screen would hide its warning.
    subprocess.run([*CONFINE, "true"], check=True)
    return CONFINE


@contextmanager
def sandbox(guide: Guide, binary: str) -> Iterator[list[str]]:
    """Gives the command that starts the reader's shell."""
    require([*UNSHARE, "true"])
    with tempfile.TemporaryDirectory() as folder:
        os.mkdir(f"{folder}/root")
        start = [str(HERE / "sandbox.sh"), f"{folder}/root", str(ROOT), binary]
        if "kubernetes" not in guide.flags:
            yield [*memory_limit(guide), *UNSHARE, "--net", *start]
            return
        require([CLUSTER, "check"])
        try:
            subprocess.run(["env", "NODES=2", f"OWNER={os.getpid()}", CLUSTER, "up", folder, binary], check=True)
            yield [CLUSTER, "run", folder, *UNSHARE, *start, f"{folder}/shared"]
        finally:
            subprocess.run([CLUSTER, "down", folder], check=True)


def test(name: str, guide: Guide, binary: str, verbose: bool) -> str:
    begun, said, verdict = time.monotonic(), "", "ok"
    try:
        with sandbox(guide, binary) as command, closing(Shell(command)) as shell:
            try:
                follow(guide, shell)
                if verbose:
                    shell.run("cpu_seconds")
                    said = shell.screen()
            except Failure as failure:
                if lacking := re.search(r"^not tried: (.*)", shell.screen(), re.MULTILINE):
                    raise Skipped(lacking[1]) from None
                said, verdict = f"{shell.screen()}\n{failure}\n", "FAILED"
    except Skipped as reason:
        print(f"test {name} ... ignored, {reason}", flush=True)
        return "ignored"
    print(f"{said}test {name} ... {verdict} ({time.monotonic() - begun:.1f} s)", flush=True)
    return verdict


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="the starling under test")
    parser.add_argument("names", nargs="*", help="pages, such as first-job (default: those of the gate)")
    parser.add_argument("--long", action="store_true", help="follow the pages that the gate leaves out")
    parser.add_argument("--verbose", "-v", action="store_true", help="print what the reader sees, and the CPU time")
    parser.add_argument("--jobs", type=int, default=2, help="how many pages are followed at once")
    arguments = parser.parse_intermixed_args()

    guides = {}
    for name in arguments.names or sorted({*PAGES, *(path.stem for path in HERE.glob("setups/*.sh"))}):
        try:
            guides[name] = read(name)
        except Failure as failure:
            sys.exit(f"{name}: {failure}")
    continued = {guide.flags.get("continues") for guide in guides.values()}
    names = arguments.names or [
        name for name, guide in guides.items() if ("long" in guide.flags) == arguments.long and name not in continued
    ]
    for step in (step for name in names for step in guides[name].steps if "untested" in step.directives):
        print(f"untested: {step.place}: {step.directives['untested']}")

    binary = os.path.realpath(arguments.binary)
    with ThreadPoolExecutor(arguments.jobs) as pool:
        verdicts = list(pool.map(lambda name: test(name, guides[name], binary, arguments.verbose), names))
    passed, failed, ignored = map(verdicts.count, ["ok", "FAILED", "ignored"])
    print(f"test result: {'FAILED' if failed else 'ok'}. {passed} passed; {failed} failed; {ignored} ignored")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
