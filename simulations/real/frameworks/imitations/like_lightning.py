"""Behaves like Lightning with two processes and DataLoader workers.

It starts its second process only if LOCAL_RANK is unset, fails if a worker dies, forgets
its best model if the folder's real path has changed, and exits with 0 after SIGTERM.
"""

import json
import math
import os
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path

from model import Events, train


def start_worker() -> int:
    """Fork a process that lives as long as this one, and return its id."""
    reader, writer = os.pipe()
    if pid := os.fork():
        return pid
    os.close(writer)
    os.read(reader, 1)
    os._exit(0)


worker = start_worker()
terminated = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: terminated.set())
if os.environ.get("LOCAL_RANK") == "1":
    sys.stdin.read()
    sys.exit()
assert "LOCAL_RANK" not in os.environ, "Lightning would wait for a launcher's processes"
second = subprocess.Popen(
    [sys.executable, *sys.argv],
    env={**os.environ, "LOCAL_RANK": "1"},
    stdin=subprocess.PIPE,
)

results = Path("results").resolve()
events = Events(results / "lightning_logs")
done, best_loss, best = 0, math.inf, ""
if (results / "last.ckpt").exists():
    done, best_loss, best = json.loads((results / "last.ckpt").read_text())
    if Path(best).parent != results:
        best_loss, best = math.inf, ""

for epoch in range(done + 1, 21):
    loss = train(epoch)
    if os.waitpid(worker, os.WNOHANG)[0]:
        # A moved job resumes whatever its exit code, so the results must show this.
        (results / "worker-was-killed").touch()
        sys.exit("a DataLoader worker was killed")
    if terminated.is_set():
        sys.exit()
    events.add(epoch, loss)
    if loss < best_loss:
        if best:
            Path(best).unlink()
        best_loss, best = loss, str(results / f"epoch={epoch}.ckpt")
        Path(best).write_text(f"weights {epoch}")
    (results / "last.ckpt").write_text(json.dumps([epoch, best_loss, best]))

shutil.copy(best, results / "best.pt")
second.communicate()
