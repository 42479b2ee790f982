"""Runs the tests of several libtest programs from one queue, each in a process of its own.

Standard input has a line for each program: its name, its package's folder and its path, separated by tabs.
The results go to the files that results.sh describes.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import IO, NamedTuple

import excused_failures
import reaper

# A test that takes longer has hung.
TIMEOUT_SECONDS = 600


class Test(NamedTuple):
    program: str
    folder: str
    path: str
    name: str

    def __str__(self) -> str:
        return f"{self.program} {self.name}"


def listed_in(file: str, tests: list[Test]) -> set[Test]:
    """The tests that match a pattern in a file beside this script."""
    lines = Path(__file__).with_name(file).read_text().splitlines()
    patterns = [line for line in lines if line and not line.startswith("#")]
    return {test for test in tests if any(fnmatchcase(str(test), pattern) for pattern in patterns)}


def tests_of(program: str, folder: str, path: str) -> list[Test]:
    listing = subprocess.check_output([path, "--list", "--format=terse"], cwd=folder, text=True)
    return [Test(program, folder, path, name) for name in re.findall(r"^(.+): test$", listing, re.MULTILINE)]


def start(test: Test, log: IO[str]) -> int:
    """Runs a test as cargo would, under a reaper of its own, and returns the reaper's process id."""
    pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        os.chdir(test.folder)
        os.environ["CARGO_MANIFEST_DIR"] = test.folder
        code = reaper.run([test.path, "--exact", test.name, "--show-output"], log, TIMEOUT_SECONDS).code
    except OSError as error:
        print(f"error: {error}", file=log, flush=True)
    finally:
        os._exit(code)


def run_all(tests: list[Test], jobs: int) -> Iterator[tuple[Test, reaper.Outcome, str]]:
    """Yields each test as it ends, with its output."""
    waiting = tests[::-1]
    running: dict[int, tuple[Test, IO[str], float]] = {}
    while waiting or running:
        if waiting and len(running) < jobs:
            log: IO[str] = tempfile.TemporaryFile("a+", errors="replace")  # noqa: SIM115
            test = waiting.pop()
            running[start(test, log)] = (test, log, time.monotonic())
            continue
        pid, status, usage = os.wait4(-1, 0)
        test, log, begun = running.pop(pid)
        with log:
            log.seek(0)
            yield test, reaper.Outcome(status, time.monotonic() - begun, usage.ru_utime + usage.ru_stime), log.read()


def verdict_of(code: int, output: str) -> tuple[str, str]:
    """libtest's word for the result, and the reason of a skip."""
    if code == 0:
        # libtest cannot skip a test that has begun, so such a test prints "not tried: REASON" and passes.
        if skip := re.search(r"^(?:not tried: |test \S+ \.\.\. ignored,? ?)(.*)", output, re.MULTILINE):
            return "ignored", skip[1]
        if "test result: ok. 1 passed" in output:
            return "ok", ""
    return "FAILED", ""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results", help="the path of the result files, without their extension")
    parser.add_argument("--jobs", type=int, required=True, help="how many tests run at once")
    parser.add_argument("--part", choices=["basic", "clusters", "all"], default="all")
    parser.add_argument("--only", nargs="*", default=[], help="runs the tests whose names contain one of these texts")
    parser.add_argument("--excused", type=Path, help="a list of tests that must fail, like released-failures")
    arguments = parser.parse_args()

    def append(extension: str, line: str) -> None:
        with open(f"{arguments.results}.{extension}", "a") as file:
            print(line, file=file)

    tests = [test for line in sys.stdin.read().splitlines() for test in tests_of(*line.split("\t"))]
    excused = excused_failures.read(arguments.excused, set(map(str, tests))) if arguments.excused else {}
    for text in arguments.only:
        if not any(text in str(test) for test in tests):
            sys.exit(f"error: no test has '{text}' in its name. Correct it, or give a module's name such as 'one_peer::'.")
    if arguments.only:
        tests = [test for test in tests if any(text in str(test) for text in arguments.only)]
    if arguments.part != "all":
        demanding = listed_in("clusters-tests", tests)
        tests = [test for test in tests if (test in demanding) == (arguments.part == "clusters")]
    if not tests:
        sys.exit("error: these programs have no test to run")
    slow = listed_in("slow-tests", tests)
    tests.sort(key=lambda test: test not in slow)

    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for done, (test, outcome, output) in enumerate(run_all(tests, arguments.jobs), 1):
        verdict, reason = verdict_of(outcome.code, output)
        if str(test) in excused:
            if verdict == "ok":
                verdict = "FAILED"
                output = f"This test passes, so remove it from {arguments.excused}."
            elif verdict == "FAILED" and excused_failures.covers(excused[str(test)], output):
                verdict = "ignored"
                reason = f"its failure is excused ({excused[str(test)].partition(' | ')[0]})"
        counts[test.program][verdict] += 1
        append("counts", " ".join(str(int(verdict == word)) for word in ("ok", "FAILED", "ignored")))
        append("costs", f"{outcome.cpu_seconds:.1f} {outcome.seconds:.1f} {test}")
        if verdict == "ignored":
            append("skips", f"{test}: {reason}")
        if verdict == "FAILED":
            append("failures", "\n".join([f"---- {test} ----", *output.splitlines()[-150:]]))
        print(f"test {test} ... {verdict} [{done}/{len(tests)}]", flush=True)
    for program, count in sorted(counts.items()):
        append("shown", f"{program}: {count['ok']} passed, {count['FAILED']} failed, {count['ignored']} skipped")
    return int(any(count["FAILED"] for count in counts.values()))


if __name__ == "__main__":
    sys.exit(main())
