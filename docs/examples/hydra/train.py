"""Sweeps over learning rates with Hydra, and resumes each trial from ./results.

    python train.py --multirun lr=0.01,0.03,0.1

The model soon overfits. Each trial's best weights end up in results/lr-*/best.pt.
"""

import logging
import math
from pathlib import Path

import hydra
import torch
from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.tensorboard import SummaryWriter

log = logging.getLogger(__name__)


def save(state: object, path: Path) -> None:
    """Replace the file in one step, so that it is never half written."""
    torch.save(state, path.with_suffix(".tmp"))
    path.with_suffix(".tmp").replace(path)


@hydra.main(config_path=".", config_name="config", version_base="1.3")
def main(config: DictConfig) -> None:
    folder = Path(HydraConfig.get().runtime.output_dir)
    torch.manual_seed(0)
    inputs, labels = torch.randn(256, 16), torch.randint(2, (256,))
    model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 2))
    optimizer = torch.optim.Adam(model.parameters(), lr=config.lr)
    done, best = 0, math.inf
    if (folder / "last.pt").exists():
        done, best, weights, moments = torch.load(folder / "last.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)

    with SummaryWriter(folder) as writer:
        for epoch in range(done + 1, config.epochs + 1):
            for batch in torch.arange(128).split(32):
                optimizer.zero_grad()
                cross_entropy(model(inputs[batch]), labels[batch]).backward()
                optimizer.step()
            loss = cross_entropy(model(inputs[128:]), labels[128:]).item()
            log.info("epoch %d: loss %.4f", epoch, loss)
            writer.add_scalar("eval/loss", loss, epoch)
            writer.flush()
            if loss < best:
                best = loss
                save(model.state_dict(), folder / "best.pt")
            state = (epoch, best, model.state_dict(), optimizer.state_dict())
            save(state, folder / "last.pt")


if __name__ == "__main__":
    main()
