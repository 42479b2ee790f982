"""Stands in for the reader's training script. It saves to `results` and `out`, and resumes from its last save.

It runs out of memory with `--batch 64`, runs until it is stopped with ENDLESS set, and checks each argument that is a path.
"""

import os
import sys
import time
from pathlib import Path

for argument in sys.argv[1:]:
    assert not argument.startswith("/") or Path(argument).parent.exists(), f"{argument} is missing"
for folder in ("out", "results/runs"):
    os.makedirs(folder, exist_ok=True)
saved = Path("results/step")
start = int(saved.read_text()) if saved.exists() else 0
print(f"starting after step {start}", flush=True)
for step in range(start + 100, 400, 100):
    print(f"starling-metrics: step={step} loss={30 / step:.3}", flush=True)
    for path in ("out/loss.csv", "out/model.pt", "results/runs/events", "results/step"):
        Path(path).write_text(f"{step}\n")
    if step == 200 and sys.argv[1:] == ["--batch", "64"]:
        sys.exit("torch.OutOfMemoryError: CUDA out of memory.")
while "ENDLESS" in os.environ:
    time.sleep(1000)
