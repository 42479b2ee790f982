"""Behaves like a Hydra sweep, whose trials each keep a log open beside their saves."""

import json
import math
import sys
from pathlib import Path

from model import Events, train

for rate in sys.argv[-1].removeprefix("lr=").split(","):
    folder = Path(f"results/lr-{rate}")
    events = Events(folder)
    (folder / ".hydra").mkdir(exist_ok=True)
    (folder / ".hydra/config.yaml").write_text(f"lr: {rate}\n")
    done, best = 0, math.inf
    if (folder / "last.pt").exists():
        done, best = json.loads((folder / "last.pt").read_text())

    with (folder / "train.log").open("a", buffering=1) as log:
        for epoch in range(done + 1, 9):
            loss = train(epoch) + float(rate)
            print(f"epoch {epoch}: loss {loss}", file=log)
            events.add(epoch, loss)
            if loss < best:
                best = loss
                (folder / "best.pt").write_text(f"weights {rate} {epoch}")
            (folder / "last.tmp").write_text(json.dumps([epoch, best]))
            (folder / "last.tmp").replace(folder / "last.pt")
