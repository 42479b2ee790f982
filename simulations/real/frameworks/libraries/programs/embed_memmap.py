"""Fills a memory-mapped array, and notes its progress beside it."""

import json
from pathlib import Path

import numpy as np

ROWS, WIDTH = 16, 4096
array, progress = Path("results/features.dat"), Path("results/progress.json")
progress.parent.mkdir(exist_ok=True)
done = json.loads(progress.read_text())["done"] if progress.exists() else 0

features = np.memmap(array, "float32", "r+" if array.exists() else "w+", shape=(ROWS, WIDTH))
for row in range(done, ROWS):
    features[row] = np.random.default_rng(row).normal(size=WIDTH)
    features.flush()
    progress.write_text(json.dumps({"done": row + 1}))
    print("finished", row + 1)
np.save("results/final.npy", features)
