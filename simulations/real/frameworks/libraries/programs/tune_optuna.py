"""Searches a grid. The whole study is in a journal whose name ends in .log."""

import json
from pathlib import Path

import numpy as np
import optuna
from optuna.storages.journal import JournalFileBackend, JournalStorage

SPACE = {"x": [-3, -1, 1, 3], "y": [-3, -1, 1, 3]}


def objective(trial: optuna.Trial) -> float:
    return (trial.suggest_float("x", -3, 3) - 0.7) ** 2 + (trial.suggest_float("y", -3, 3) + 1.2) ** 2


space = Path("results/space.json")
if not space.exists():
    space.parent.mkdir(exist_ok=True)
    space.write_text(json.dumps(SPACE))
study = optuna.create_study(
    study_name="grid",
    storage=JournalStorage(JournalFileBackend("results/optuna_journal_storage.log")),
    sampler=optuna.samplers.GridSampler(SPACE, seed=0),
    load_if_exists=True,
)
study.optimize(objective, callbacks=[lambda _, trial: print("finished", trial.number + 1)])
np.save("results/final.npy", [[trial.params["x"], trial.params["y"], trial.value] for trial in study.trials])
