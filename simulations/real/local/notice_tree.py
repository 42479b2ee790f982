"""Imitates the process trees of training programs. Each rank says whether its loader outlived the notice."""

import multiprocessing
import os
import signal
import subprocess
import sys
import time
from multiprocessing.connection import Connection
from typing import Any


def load(line: Connection) -> None:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(1))
    while True:
        line.send("batch")
        line.recv()


def train(method: str) -> None:
    notices: list[int] = []
    signal.signal(signal.SIGTERM, lambda *_: notices.append(1))
    context: Any = multiprocessing.get_context(method)
    line, far = context.Pipe()
    context.Process(target=load, args=(far,), daemon=True).start()
    far.close()
    line.recv()
    os.write(1, b"ready\n")
    while not notices:
        time.sleep(0.02)
    time.sleep(0.2)  # The rest of the step.
    try:
        line.send("next")
        line.recv()
        os.write(1, b"saved\n")
    except (EOFError, OSError):
        os.write(1, b"lost\n")


if __name__ == "__main__":
    mode, again = sys.argv[1], [sys.executable, __file__, "fork"]
    if mode == "torchrun":
        worker = subprocess.Popen(again, env={**os.environ, "TORCHELASTIC_RUN_ID": "1"}, start_new_session=True)
        signal.signal(signal.SIGTERM, lambda *_: os.killpg(worker.pid, signal.SIGTERM))
        worker.wait()
    elif mode == "lightning":
        subprocess.Popen(again, env={**os.environ, "LOCAL_RANK": "1"})
        train("fork")
    elif mode == "mp.spawn":
        multiprocessing.get_context("spawn").Process(target=train, args=("fork",)).start()
    else:
        train(mode)
