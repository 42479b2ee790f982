"""Fits a line with NumPy, which uv installs from pyproject.toml."""

from pathlib import Path

import numpy as np


def main() -> None:
    inputs = np.arange(100)
    slope, intercept = np.polyfit(inputs, 3 * inputs + 2, deg=1)
    Path("results").mkdir(exist_ok=True)
    Path("results/line.txt").write_text(f"y = {slope:.1f} x + {intercept:.1f}\n")


if __name__ == "__main__":
    main()
