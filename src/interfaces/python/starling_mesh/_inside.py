"""What a job calls about itself. Outside Starling, these functions do nothing."""

from __future__ import annotations

import os
import re
from typing import SupportsFloat

from ._command import CommandLine, PathName, duration, find_binary, flags

NOT_IN_NAMES = re.compile("[^A-Za-z0-9_./-]+")


def report(**metrics: SupportsFloat) -> None:
    """Reports numbers or one-element tensors, as in `report(step=12, loss=0.31)`."""
    if metrics and "STARLING_JOB_ID" in os.environ:
        pairs = " ".join(f"{NOT_IN_NAMES.sub('_', name)}={float(value)!r}" for name, value in metrics.items())
        # One write, so that the lines of several processes do not mix.
        print(f"starling-metrics: {pairs}\n", end="", flush=True)


def commit(folder: PathName | None = None, *, wait: bool = False, timeout: float | str | None = None) -> str | None:
    """Takes a snapshot of the job's checkpoint, and returns its name. Call it once on each node, after a save.

    With `wait`, it returns when the checkpoint is durable. A `folder` is moved into the snapshot, and is gone then.
    """
    if "STARLING_JOB_ID" not in os.environ:
        return None
    command = CommandLine(os.environ.get("STARLING_BIN") or find_binary())
    named = [] if folder is None else ["--", os.fspath(folder)]
    document, _ = command.ask("checkpoint", "commit", *flags(wait=wait, timeout=duration(timeout)), *named)
    return str(document["checkpoint"])
