"""Installs the wheel that is its argument, starts a peer, and runs the examples of python.md in the current folder."""

import os
import re
import subprocess
import sys
import threading
import time
from pathlib import Path


def main(wheel):
    train, *blocks = re.findall(r"```(?:python|text)\n(.*?)```", Path("python.md").read_text(), re.DOTALL)
    job, job_output, sweep, sweep_output = blocks
    os.mkdir("project")
    os.chdir("project")
    Path("train.py").write_text(train)

    begun = time.monotonic()
    subprocess.run(["pip", "install", "--quiet", "--no-index", wheel], check=True)
    up = ["starling", "up", "--name=laptop", "--virtual-gpus=H100:8", "--listen=127.0.0.1:0", "--api=127.0.0.1:0"]
    with subprocess.Popen(up, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as peer:
        try:
            assert any("is up" in line for line in peer.stdout), "the peer did not start"
            threading.Thread(target=peer.stdout.read, daemon=True).start()
            for what, code, expected in [("a first result", job, job_output), ("a sweep's end", sweep, sweep_output)]:
                printed = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=600)
                assert printed == expected, printed
                print(f"From the wheel to {what}: {time.monotonic() - begun:.1f} s", flush=True)
        finally:
            peer.terminate()


if __name__ == "__main__":
    main(sys.argv[1])
