"""The job of the pause benchmark. It writes until it has enough snapshots, and notes how it was paused."""

import collections
import itertools
import json
import mmap
import os
import random
import subprocess
import sys
import threading
import time
from pathlib import Path

from random_file import write_random

WAY, MEGABYTES, SNAPSHOTS = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
FOLDER = Path(os.environ["CHECKPOINT_PATH"])
pauses: list[float] = []


def count_pauses() -> None:
    """Only a pause wakes a thread that waits for ever, which tells it from a busy machine."""
    sleeper = threading.Thread(target=os.read, args=(os.pipe()[0], 1), daemon=True)
    sleeper.start()
    time.sleep(1)

    def wakes() -> str:
        return Path(f"/proc/self/task/{sleeper.native_id}/status").read_text().split("\nvoluntary")[1].split()[1]

    seen, times = wakes(), collections.deque([time.monotonic()], maxlen=3)
    while True:
        time.sleep(0.005)
        now = wakes()
        times.append(time.monotonic())
        if now != seen:
            pauses.append(times[-1] - times[0])
            time.sleep(0.1)
            seen = wakes()


def snapshots() -> int:
    counter = FOLDER.parent / "spool/sequence"
    return int(os.readlink(counter)) if counter.is_symlink() else 0


def copy_seconds() -> float:
    began = time.monotonic()
    subprocess.run(["cp", FOLDER / "array", "copy"], check=True)
    seconds = time.monotonic() - began
    os.remove("copy")
    return seconds


started = time.monotonic()
write_random(FOLDER / "array", MEGABYTES)
os.sync()
copies = [copy_seconds() for _ in range(3)]
threading.Thread(target=count_pauses, daemon=True).start()
with open(FOLDER / "train.log", "a", buffering=1) as log:
    if WAY == "maps":
        array = mmap.mmap(os.open(FOLDER / "array", os.O_RDWR), 0)
    saved_after = 0
    for step in itertools.takewhile(lambda _: snapshots() < SNAPSHOTS, itertools.count()):
        if WAY == "maps":
            array[random.randrange(len(array))] = step % 256
        elif saved_after < snapshots():
            saved_after = snapshots()
            write_random(FOLDER / "array", MEGABYTES)
        print("step", step, file=log)
        time.sleep(0.001)
Path("seen.json").write_text(json.dumps({"copies": copies, "pauses": pauses, "seconds": time.monotonic() - started}))
