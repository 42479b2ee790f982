"""Reads the list of released tests that may fail. released-failures describes its format."""

from __future__ import annotations

import re
import sys
from pathlib import Path

REASONS = ("sentence", "source", "corrected")
ENTRY = re.compile(rf"(?P<test>\S+ \S+) +(?P<excuse>(?:{'|'.join(REASONS)}): \S.*)")


def read(file: Path, tests: set[str]) -> dict[str, str]:
    """The excuse of each listed test. A line that is malformed, repeated or names none of `tests` ends the run."""
    excuses: dict[str, str] = {}
    for number, line in enumerate(file.read_text().splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        place = f"error: {file}:{number}"
        entry = ENTRY.fullmatch(line)
        if not entry:
            sys.exit(f"{place}: write 'PROGRAM TEST REASON: EXPLANATION', where REASON is one of: {', '.join(REASONS)}")
        if entry["test"] not in tests:
            sys.exit(f"{place}: the release has no test '{entry['test']}', so correct or remove this line")
        if entry["test"] in excuses:
            sys.exit(f"{place}: '{entry['test']}' is listed twice, so remove one of the lines")
        excuses[entry["test"]] = entry["excuse"]
    return excuses


def covers(excuse: str, output: str) -> bool:
    """Whether a failure is the excused one. It must print what follows the excuse's `|`, apart from white space."""
    _, _, expected = excuse.partition(" | ")
    return " ".join(expected.split()) in " ".join(output.split())
