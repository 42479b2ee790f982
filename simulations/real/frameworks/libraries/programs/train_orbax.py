"""Trains with a CheckpointManager, which renames each finished save to its step and deletes old ones."""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp

x = np.random.default_rng(0).normal(size=(16, 1024))
y = np.sin(x.sum(axis=1))


@jax.jit
def update(state: dict[str, jax.Array]) -> dict[str, jax.Array]:
    gradient = jax.grad(lambda weights: jnp.mean((x @ weights - y) ** 2))(state["weights"])
    momentum = 0.9 * state["momentum"] + gradient
    return {"weights": state["weights"] - 0.001 * momentum, "momentum": momentum}


state = {"weights": jnp.zeros(1024), "momentum": jnp.zeros(1024)}
options = ocp.CheckpointManagerOptions(max_to_keep=2)
with ocp.CheckpointManager(Path("results").absolute(), options=options) as manager:
    done = manager.latest_step() or 0
    if done:
        state = manager.restore(done, args=ocp.args.StandardRestore(state))
    for step in range(done + 1, 17):
        state = update(state)
        manager.save(step, args=ocp.args.StandardSave(state))
        manager.wait_until_finished()
        print("finished", step)
np.save("results/final.npy", state["weights"])
