"""Stands in for training: its work is time. It commits checkpoints, saves on SIGTERM, and reports to goodput.py."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

port, interval, megabytes = map(int, sys.argv[1:])
folder = Path(os.environ["CHECKPOINT_PATH"])
state = folder / "state.json"
worked, writing = json.loads(state.read_text()) if state.exists() else (0.0, 0.0)
saved, started = worked, time.time()
notices: list[int] = []
signal.signal(signal.SIGTERM, lambda number, _: notices.append(number))
outbox = socket.socket(type=socket.SOCK_DGRAM)

while True:
    begun = time.monotonic()
    report = [os.environ["STARLING_JOB_ID"], os.environ["STARLING_CLUSTER"], worked, writing, worked - saved, started]
    outbox.sendto(json.dumps(report).encode(), ("127.0.0.1", port))
    time.sleep(0.1)
    worked += time.monotonic() - begun
    if notices or worked - saved >= interval:
        begun = time.monotonic()
        with (folder / "weights").open("wb") as file:
            file.writelines(os.urandom(1_000_000) for _ in range(megabytes))
        writing += time.monotonic() - begun
        state.write_text(json.dumps([worked, writing]))
        if notices:
            sys.exit(143)
        commit = subprocess.run([os.environ["STARLING_BIN"], "checkpoint", "commit"], check=False)
        if commit.returncode != 0 and not notices:
            sys.exit(1)
        saved = worked
