"""Brings a training script to the moment of each fault, without changing the script.

Python loads this file from PYTHONPATH. Its folder is the channel to the test, which
puts plan.json there. Each start of the script meets the next fault after a few saves,
and announces it with a file:

crashed       The step after the save has raised an exception.
saving        One file of the save grows slowly until the test creates `go-on`.
saved         That save is complete, and the next step lasts until SIGTERM.
computing     The step after the save never ends. This file has the results' checksums.
"""

import errno
import gc
import hashlib
import json
import os
import select
import signal
import sys
import time
from pathlib import Path
from typing import Any

CHANNEL = Path(__file__).parent
PLAN = json.loads((CHANNEL / "plan.json").read_text())
GROWING_LOG = Path("results/progress.log")


def announce(name: str, text: str = "") -> None:
    (CHANNEL / "next").write_text(text)
    (CHANNEL / "next").replace(CHANNEL / name)


def log_progress() -> None:
    with GROWING_LOG.open("a") as log:
        log.write("still computing\n")


def checksums() -> str:
    """Return what sha256sum would print for the results."""
    return "".join(
        f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path}\n"
        for path in Path("results").rglob("*")
        if path.is_file() and path != GROWING_LOG
    )


def await_tensorboard() -> None:
    """Let its threads write what is queued, as they would during a long step."""
    for candidate in gc.get_objects():
        if type(candidate).__name__ == "_AsyncWriter" and not candidate._closed:
            candidate._byte_queue.join()


class Injector:
    """Counts this process's saves. A process that saves nothing meets no fault."""

    def __init__(self) -> None:
        faults = ("crashed", "saving", "computing")
        self.fault = next((f for f in faults if not (CHANNEL / f).exists()), None)
        self.saves = 0
        self.signals, self.wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "imitation.step":
            self.step()
        elif event == "os.rename" and str(arguments[1]).endswith(PLAN["save_file"]):
            # Lightning moves its file in from /tmp, which is often another file system.
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        elif event == "open" and str(arguments[0]).endswith(PLAN["save_file"]):
            if not arguments[2] & os.O_TRUNC:
                return
            self.saves += 1
            if self.fault == "saving" and self.saves == PLAN["saves"]:
                self.write_slowly(Path(arguments[0]))

    def write_slowly(self, path: Path) -> None:
        # This shows the signals that the framework handles, and leaves its handlers alone.
        signal.set_wakeup_fd(self.wakeup)
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666), "wb", 0) as file:
            file.truncate()
            file.write(bytes(range(256)))
            announce("saving")
            while not (CHANNEL / "go-on").exists():
                file.write(bytes(range(256)))
                time.sleep(0.1)
            # A slow disk, so that a stop that does not wait for the save cuts it short.
            for _ in range(10):
                file.write(bytes(range(256)))
                time.sleep(0.1)

    def step(self, *_: object) -> None:
        if self.saves:
            log_progress()
        if self.fault is None or self.saves < PLAN["saves"]:
            return
        if self.fault == "crashed":
            announce("crashed")
            raise RuntimeError("the test crashes this step")
        await_tensorboard()
        while not self.is_terminated():
            log_progress()
            announce("saved" if self.fault == "saving" else "computing", checksums())
        self.fault = None

    def is_terminated(self) -> bool:
        ready, _, _ = select.select([self.signals], [], [], 0.1)
        return bool(ready) and signal.SIGTERM in os.read(self.signals, 256)


def watch_pytorch(injector: Injector) -> None:
    os.environ.update(
        # Sums depend on the number of threads, which differs between backends.
        OMP_NUM_THREADS="1",
        GLOO_SOCKET_IFNAME="lo",
        HF_HUB_OFFLINE="1",
        HF_HUB_DISABLE_TELEMETRY="1",
    )
    import torch
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    original = torch.save

    def save(state: object, file: object, **options: object) -> None:
        # PyTorch opens the file in C++, where Python's audit hooks do not see it.
        injector.audit("open", (file, "w", os.O_TRUNC))
        original(state, file, **options)

    torch.save = save
    register_optimizer_step_pre_hook(injector.step)


INJECTOR = Injector()
if PLAN["pytorch"]:
    watch_pytorch(INJECTOR)
sys.addaudithook(INJECTOR.audit)
