#!/usr/bin/env python3
"""Measures for how long snapshots pause a job, beside a plain copy of its file.

Usage: STARLING_BINARY=target/release/starling benches/pause.py [OPTIONS]
docs/development/benchmarks.md has the method.
"""

import argparse
import json
import shutil
import statistics
import sys
from pathlib import Path

from common.mesh import CLUSTERS, sandbox, starling, start_mesh

COMMON = Path(__file__).resolve().parent / "common"


def measure(way: str, megabytes: int, snapshots: int) -> dict[str, object]:
    print(f"Running the program that {way}.", file=sys.stderr)
    with sandbox() as stack:
        start_mesh(stack)
        shutil.copytree(COMMON, "code")
        spec = {
            "name": "train",
            "run": ["python3", "pause_job.py", way, str(megabytes), str(snapshots)],
            "workdir": "./code",
            "checkpoint": {"every": "30s", "keep": 1},
            "max_runtime": "30m",
        }
        Path("job.json").write_text(json.dumps(spec))
        starling(CLUSTERS[0], "submit", "job.json")
        starling(CLUSTERS[0], "wait", "train")
        starling(CLUSTERS[0], "get", "train", "out")
        seen = json.loads(Path("out/seen.json").read_text())
    pauses = seen["pauses"]
    return {
        "program": way,
        "copy": statistics.median(seen["copies"]),
        "pauses": len(pauses),
        "longest": max(pauses, default=0),
        "share": sum(pauses) / seen["seconds"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the file")
    parser.add_argument("--snapshots", type=int, default=3, help="each program ends after so many")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if min(args.megabytes, args.snapshots) < 1:
        parser.error("each number must be at least 1")
    results = [measure(way, args.megabytes, args.snapshots) for way in ("saves", "maps")]
    row = "{program:7}{copy:9.2f}{pauses:8}{longest:12.2f}{share:7.1%}"
    table = ["program  copy, s  pauses  longest, s  share", *(row.format(**result) for result in results)]
    print(json.dumps({"bench": "pause", "results": results}) if args.json else "\n".join(table))


main()
