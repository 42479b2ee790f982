"""The job of the checkpoint benchmark. It commits once, saves again on a notice, and checks what it resumes from."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

from random_file import checksum, write_random

PORT, MEGABYTES = map(int, sys.argv[1:])
FOLDER = Path(os.environ["CHECKPOINT_PATH"])


def report(event: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as outbox:
        outbox.sendto(json.dumps([event, time.time()]).encode(), ("127.0.0.1", PORT))


def save() -> None:
    (FOLDER / "checksum").write_text(str(write_random(FOLDER / "weights", MEGABYTES)))


if (FOLDER / "weights").exists():
    report("resumed")
    report("intact" if str(checksum(FOLDER / "weights")) == (FOLDER / "checksum").read_text() else "corrupt")
else:
    save()
    report("committing")
    subprocess.run([os.environ["STARLING_BIN"], "checkpoint", "commit", "--wait"], check=True)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    report("durable")
    signal.sigwait([signal.SIGTERM])
    save()
    report("exiting")
    sys.exit(143)
