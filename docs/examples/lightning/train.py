"""Trains a tiny classifier with Lightning on two devices, and resumes from ./results.

The model soon overfits. The best weights end up in results/best.pt.
"""

from pathlib import Path

import torch
from lightning import LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import TensorBoardLogger
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 2))

    def logged_loss(self, name: str, batch: list[Tensor]) -> Tensor:
        inputs, labels = batch
        loss = nn.functional.cross_entropy(self.layers(inputs), labels)
        self.log(name, loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def training_step(self, batch: list[Tensor]) -> Tensor:
        return self.logged_loss("train/loss", batch)

    def validation_step(self, batch: list[Tensor]) -> Tensor:
        return self.logged_loss("eval/loss", batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=0.01)


def make_loader(count: int) -> DataLoader[tuple[Tensor, ...]]:
    """Return random points with random labels."""
    data = TensorDataset(torch.randn(count, 16), torch.randint(2, (count,)))
    return DataLoader(data, batch_size=16, num_workers=2, persistent_workers=True)


def main() -> None:
    seed_everything(0)
    best = ModelCheckpoint("results", monitor="eval/loss")
    trainer = Trainer(
        devices=2,
        strategy="ddp",
        max_epochs=20,
        callbacks=[best, ModelCheckpoint("results", filename="last")],
        logger=TensorBoardLogger("results", version=0),
    )
    last = Path("results/last.ckpt")
    trainer.fit(
        Classifier(),
        make_loader(128),
        make_loader(128),
        ckpt_path=last if last.exists() else None,
    )
    if trainer.is_global_zero:
        model = Classifier.load_from_checkpoint(best.best_model_path)
        torch.save(model.state_dict(), "results/best.pt")


if __name__ == "__main__":
    main()
