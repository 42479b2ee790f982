"""Trains a small classifier, and resumes from the folder in CHECKPOINT_PATH.

    starling run --checkpoint auto --output out -- python train.py --steps 2000

The checkpoint holds the model, the optimizer, the schedule and the random state,
so an interrupted run ends with the same weights as an undisturbed one, given the
same PyTorch build and kind of processor. The script also runs without Starling.
"""

import argparse
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import torch
from torch import nn

SAMPLES, FEATURES, CLASSES, BATCH = 4096, 64, 10, 128


def make_data() -> tuple[torch.Tensor, torch.Tensor]:
    """Return random points, labelled by a fixed random network."""
    inputs = torch.randn(SAMPLES, FEATURES)
    hidden = torch.tanh(inputs @ torch.randn(FEATURES, 32) / 8)
    return inputs, (hidden @ torch.randn(32, CLASSES)).argmax(dim=1)


class Trainer:
    """Everything that changes during training."""

    def __init__(self) -> None:
        self.model = nn.Sequential(
            nn.Linear(FEATURES, 512),
            nn.ReLU(),
            nn.Dropout(0.1),
            nn.Linear(512, 512),
            nn.ReLU(),
            nn.Linear(512, CLASSES),
        )
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-3)
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9995)
        self.step = 0

    def train_step(self, inputs: torch.Tensor, labels: torch.Tensor) -> float:
        """Learn from one random batch, and return its loss."""
        batch = torch.randint(len(inputs), (BATCH,))
        loss = nn.functional.cross_entropy(self.model(inputs[batch]), labels[batch])
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        self.schedule.step()
        self.step += 1
        return loss.item()

    def save(self, path: Path) -> None:
        """Replace the file in one step, so that it is never half written."""
        state = {
            "model": self.model.state_dict(),
            "optimizer": self.optimizer.state_dict(),
            "schedule": self.schedule.state_dict(),
            "random": torch.get_rng_state(),
            "step": self.step,
        }
        path.parent.mkdir(parents=True, exist_ok=True)
        torch.save(state, path.with_suffix(".tmp"))
        path.with_suffix(".tmp").replace(path)

    def load(self, path: Path) -> None:
        """Continue from a file that `save` wrote."""
        state = torch.load(path)
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])
        self.schedule.load_state_dict(state["schedule"])
        torch.set_rng_state(state["random"])
        self.step = state["step"]


def commit() -> None:
    """Tell Starling that the checkpoint is complete, and wait until it is durable."""
    if starling := os.environ.get("STARLING_BIN"):
        subprocess.run([starling, "checkpoint", "commit", "--wait"], check=True)


def main() -> int:
    """Train until the last step, or until the job is told to stop."""
    parser = argparse.ArgumentParser(description="Train a small classifier.")
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--save-every", type=int, default=100, metavar="STEPS")
    parser.add_argument("--out", type=Path, default=Path("out"))
    args = parser.parse_args()
    if args.save_every < 1:
        parser.error("--save-every must be at least 1")

    notice = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: notice.set())

    # Sums depend on the number of threads, which may differ between clusters.
    torch.set_num_threads(1)
    torch.manual_seed(0)
    inputs, labels = make_data()
    trainer = Trainer()
    checkpoint = Path(os.environ.get("CHECKPOINT_PATH", "checkpoints")) / "state.pt"
    if checkpoint.exists():
        trainer.load(checkpoint)
    print(f"starting after step {trainer.step}")

    while trainer.step < args.steps and not notice.is_set():
        loss = trainer.train_step(inputs, labels)
        if trainer.step % args.save_every == 0:
            trainer.save(checkpoint)
            try:
                commit()
            except subprocess.CalledProcessError:
                # The notice reaches the whole process group, and so ends the command.
                if not notice.is_set():
                    raise
            else:
                print(f"saved step {trainer.step}, loss {loss:.4f}")

    if trainer.step < args.steps:
        # After a notice, Starling takes a snapshot of the folder by itself.
        trainer.save(checkpoint)
        print(f"stopped after step {trainer.step}")
        return 128 + signal.SIGTERM

    args.out.mkdir(parents=True, exist_ok=True)
    torch.save(trainer.model.state_dict(), args.out / "weights.pt")
    print(f"finished after step {trainer.step}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
