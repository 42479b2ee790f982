"""Injects a fault when a program prints `finished N`, without changing the program.

Python loads this file from PYTHONPATH. Its folder is the channel to the test. Every
finished step is appended to `steps`. Each of these files from the test acts once:

hold-N    Write the results' checksums to `held-N`, and wait until `go-on-N` exists.
kill-N    Die of SIGKILL.
tear-N    Die of SIGKILL in the middle of the next save.
"""

import builtins
import hashlib
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

CHANNEL = Path(__file__).parent
PRINT = builtins.print


def take(name: str) -> bool:
    try:
        (CHANNEL / name).unlink()
    except FileNotFoundError:
        return False
    return True


def die(*_: object, **__: object) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def hold(step: int) -> None:
    files = (path for path in Path("results").rglob("*") if path.is_file())
    checksums = (f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path}\n" for path in files)
    (CHANNEL / "next").write_text("".join(checksums))
    (CHANNEL / "next").replace(CHANNEL / f"held-{step}")
    while not (CHANNEL / f"go-on-{step}").exists():
        time.sleep(0.1)


def tear_next_save() -> None:
    if "keras" in sys.modules:
        # Keras has truncated its only weights by then.
        sys.modules["h5py"].Group.create_dataset = die
    else:
        # Orbax has filled its temporary folder by then.
        sys.addaudithook(lambda event, _: die() if event == "os.rename" else None)


def print_and_inject(*words: Any, **options: Any) -> None:
    PRINT(*words, **options)
    if words[:1] != ("finished",):
        return
    step = words[1]
    with (CHANNEL / "steps").open("a") as steps:
        steps.write(f"{step}\n")
    if take(f"hold-{step}"):
        hold(step)
    if take(f"kill-{step}"):
        die()
    if take(f"tear-{step}"):
        tear_next_save()


os.environ.update(
    ENABLE_ORBAX_PROMETHEUS_TELEMETRY="false",
    JAX_PLATFORMS="cpu",
    KERAS_BACKEND="jax",
    KERAS_HOME=str(CHANNEL / "keras-home"),
    OMP_NUM_THREADS="1",
)
builtins.print = print_and_inject
