"""Behaves like the Trainer of transformers 4.

It writes a folder for each save in place, trusts the newest one, deletes older ones,
knows the best one by its path, and dies of SIGTERM.
"""

import json
import math
import shutil
from pathlib import Path

from model import Events, train

results = Path("results").resolve()
events = Events(results / "runs")
done, best_loss, best = 0, math.inf, ""
if last := max(results.glob("checkpoint-*"), default=None):
    done, best_loss, best = json.loads((last / "trainer_state.json").read_text())
    assert (last / "optimizer.pt").read_text() == f"moments {done}"

for epoch in range(done + 1, 21):
    loss = train(epoch)
    events.add(epoch, loss)
    folder = results / f"checkpoint-{epoch:02}"
    if loss < best_loss:
        best_loss, best = loss, str(folder)
    folder.mkdir(exist_ok=True)
    (folder / "model.safetensors").write_text(f"weights {epoch}")
    (folder / "optimizer.pt").write_text(f"moments {epoch}")
    (folder / "trainer_state.json").write_text(json.dumps([epoch, best_loss, best]))
    for old in set(results.glob("checkpoint-*")) - {folder, Path(best)}:
        shutil.rmtree(old)

(results / "best").mkdir(exist_ok=True)
chosen = Path(best) if Path(best).exists() else max(results.glob("checkpoint-*"))
shutil.copy(chosen / "model.safetensors", results / "best")
