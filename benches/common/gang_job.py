"""A rank of the checkpoint benchmark's gang. In each of two attempts, it commits one shard between two barriers."""

import os
import socket
import subprocess
import sys
from pathlib import Path

from random_file import write_random

PORT, MEGABYTES = map(int, sys.argv[1:])


def barrier() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as line:
        line.sendto(b"here", ("127.0.0.1", PORT))
        line.recv(10)


barrier()
write_random(Path(os.environ["CHECKPOINT_PATH"], f"shard-{os.environ['STARLING_RANK']}"), MEGABYTES)
subprocess.run([os.environ["STARLING_BIN"], "checkpoint", "commit", "--wait"], check=True)
barrier()
sys.exit(os.environ["STARLING_EPOCH"] == "1")
