"""What the imitations share: a model that overfits, and TensorBoard's way of writing."""

import sys
import uuid
from pathlib import Path

BEST_EPOCH = 2


def train(epoch: int) -> float:
    """Train for one epoch, and return the validation loss."""
    sys.audit("imitation.step")
    return 0.5 + abs(epoch - BEST_EPOCH) / 8


class Events:
    """Each start has an event file of its own, and opens it anew for every point."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.path = folder / f"events.out.tfevents.{uuid.uuid4().int}"
        self.path.touch()

    def add(self, epoch: int, loss: float) -> None:
        with self.path.open("a") as file:
            print("eval/loss", epoch, loss, file=file)
