"""Fits a linear model with FedAvg. Only weights leave a site."""

import os
import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

FEATURES, SITES, ROUNDS = 3, 3, 8
client = ClientApp()
server = ServerApp()


@client.train()
def train(message: Message, context: Context) -> Message:
    rows = np.loadtxt(Path(os.environ["STARLING_DATA"], "rows.csv"), delimiter=",")
    x, y = rows[:, :FEATURES], rows[:, FEATURES]
    [weights] = message.content["arrays"].to_numpy_ndarrays()
    for _ in range(20):
        weights = weights - 0.1 * x.T @ (x @ weights - y) / len(y)
    reply = {"arrays": ArrayRecord([weights]), "metrics": MetricRecord({"num-examples": len(y)})}
    return Message(RecordDict(reply), reply_to=message)


@server.main()
def coordinate(grid: Grid, context: Context) -> None:
    folder = Path(os.environ["CHECKPOINT_PATH"])
    folder.mkdir(exist_ok=True)
    done, weights = 0, np.zeros(FEATURES)
    if (folder / "state.npz").exists():
        with np.load(folder / "state.npz") as state:
            done, weights = int(state["done"]), state["weights"]
    # It starts with all sites, and goes on while two are left.
    while done == 0 and len(list(grid.get_node_ids())) < SITES:
        time.sleep(1)
    strategy = FedAvg(
        fraction_evaluate=0,
        min_available_nodes=2,
        train_metrics_aggr_fn=lambda replies, _: MetricRecord({"sites": len(replies)}),
    )
    while done < ROUNDS:
        result = strategy.start(grid, ArrayRecord([weights]), num_rounds=1, timeout=60)
        if not result.arrays:
            raise RuntimeError("no site has answered; see the workers' logs")
        done, [weights] = done + 1, result.arrays.to_numpy_ndarrays()
        np.savez(folder / "next.npz", done=done, weights=weights)
        (folder / "next.npz").replace(folder / "state.npz")
        print(f"round {done} had {result.train_metrics_clientapp[1]['sites']} sites")
    np.savetxt(folder / "weights.txt", weights)
