"""Fills an HDF5 file that stays open, and notes its progress beside it."""

import json
from pathlib import Path

import h5py
import numpy as np

ROWS, WIDTH = 16, 4096
progress = Path("results/progress.json")
progress.parent.mkdir(exist_ok=True)
done = json.loads(progress.read_text())["done"] if progress.exists() else 0

with h5py.File("results/features.h5", "a") as file:
    features = file.require_dataset("features", (ROWS, WIDTH), "float32")
    for row in range(done, ROWS):
        features[row] = np.random.default_rng(row).normal(size=WIDTH)
        file.flush()
        progress.write_text(json.dumps({"done": row + 1}))
        print("finished", row + 1)
    np.save("results/final.npy", features[:])
