"""Fits a linear model with one Ray actor on each node, and goes on from its last save."""

import os
from pathlib import Path

import numpy as np
import ray
from ray.util.placement_group import placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

STEPS = 200
SAVE_EVERY = 20
TRUE_WEIGHTS = np.array([1.0, 2.0, 3.0])
RESULTS = Path("results")


class Shard:
    """One node's part of the data."""

    def __init__(self, seed: int) -> None:
        self.features = np.random.default_rng(seed).normal(size=(1000, 3))
        self.targets = self.features @ TRUE_WEIGHTS

    def address(self) -> str:
        return ray.util.get_node_ip_address()

    def gradient(self, weights: np.ndarray) -> np.ndarray:
        return self.features.T @ (self.features @ weights - self.targets) / len(self.targets)


def load() -> tuple[int, np.ndarray]:
    if not (RESULTS / "state.npz").exists():
        return 0, np.zeros(3)
    with np.load(RESULTS / "state.npz") as state:
        return int(state["step"]), state["weights"]


def save(step: int, weights: np.ndarray) -> None:
    with open(RESULTS / "state.tmp", "wb") as file:
        np.savez(file, step=step, weights=weights)
    os.replace(RESULTS / "state.tmp", RESULTS / "state.npz")
    print(f"saved step {step}")


def main() -> None:
    ray.init()
    nodes = int(os.environ["STARLING_NODES"])
    # The actors start once every node has joined.
    spread = PlacementGroupSchedulingStrategy(placement_group([{"CPU": 1}] * nodes, strategy="STRICT_SPREAD"))
    actor = ray.remote(Shard).options(num_cpus=1, scheduling_strategy=spread)
    shards = [actor.remote(seed) for seed in range(nodes)]
    addresses = sorted(ray.get([shard.address.remote() for shard in shards]))

    RESULTS.mkdir(exist_ok=True)
    done, weights = load()
    print(f"training after step {done} on {' '.join(addresses)}")
    for step in range(done + 1, STEPS + 1):
        gradients = ray.get([shard.gradient.remote(weights) for shard in shards])
        weights = weights - 0.03 * np.mean(gradients, axis=0)
        if step % SAVE_EVERY == 0:
            save(step, weights)
    np.savetxt(RESULTS / "weights.txt", weights)


if __name__ == "__main__":
    main()
