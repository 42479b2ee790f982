"""Follows docs/how-to/fine-tune.md on two agents, which have virtual GPUs and a folder each. One rank crashes once.

Usage: finetune.py STARLING_BINARY, with the environment of `with_frameworks` in STARLING_PYTORCH
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path

from serving_mesh import BINARY, ENTRY, kill, peer, starling, until

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "simulations/real/guides"))
from page import first_missing, steps_of

PYTORCH = Path(os.environ["STARLING_PYTORCH"]).resolve()
PYTHON = PYTORCH / "venvs/frameworks/bin/python"
COMMAND_SECONDS = 1200
RANKS = (0, 1)

CONFIG = """
api.listen = "off"
machines = {listen = "127.0.0.1:0", host = "127.0.0.1"}
# No job has an image, so the machine's Docker is left alone.
local.container_runtime = "/bin/true"
[jobs.env]
"""

# As sitecustomize.py, this crashes rank 1 between two saves, so the example stays unchanged.
CRASH = """
import builtins, os
def crashing_print(*values, real_print=print, **options):
    real_print(*values, **options)
    if values and str(values[0]).startswith("starling-metrics: step=15 "):
        os._exit(1)
if os.environ.get("RANK") == "1" and os.environ.get("STARLING_EPOCH") == "1":
    builtins.print = crashing_print
"""

MEASURE = """
import sys
from pathlib import Path
from transformers import AutoModelForCausalLM, AutoTokenizer
tokens = AutoTokenizer.from_pretrained(sys.argv[1])(Path("text.txt").read_text(), return_tensors="pt").input_ids[:, :32]
print(AutoModelForCausalLM.from_pretrained(sys.argv[1])(tokens, labels=tokens).loss.item())
"""


def job_variables() -> dict[str, str]:
    """Gives jobs the frameworks, one thread, and this machine's settings for reaching Hugging Face."""
    variables = {name: value for name, value in os.environ.items() if name.startswith(("HF_HUB_", "SSL_CERT_"))}
    # torchrun belongs to PyTorch's own environment, and starts its workers with PYTHON_EXEC.
    path = f"{PYTORCH}/bin:{os.environ['PATH']}"
    return variables | {"PATH": path, "PYTHON_EXEC": str(PYTHON), "OMP_NUM_THREADS": "1"}


@contextmanager
def agent(name: str) -> Iterator[None]:
    join = starling("node", "token")["join"]
    command: list[str | Path] = [BINARY, "agent", "--name", name, "--state", Path(name).resolve(), "--join", join]
    with Path(f"{name}.log").open("w") as log:
        process = subprocess.Popen([*command, "--virtual-gpus", "L4:1"], stdout=log, stderr=log)
    try:
        yield
    except BaseException:
        print(f"The log of {name}:\n{Path(f'{name}.log').read_text()}")
        raise
    finally:
        kill(name)
        process.wait()


@contextmanager
def cluster() -> Iterator[None]:
    Path("fault").mkdir()
    Path("fault/sitecustomize.py").write_text(CRASH)
    variables = job_variables() | {"PYTHONPATH": str(Path("fault").resolve())}
    Path("peer.toml").write_text(CONFIG + "".join(f"{name} = {json.dumps(value)}\n" for name, value in variables.items()))
    with peer(ENTRY), ExitStack() as agents:
        for rank in RANKS:
            agents.enter_context(agent(f"node-{rank}"))
        until("both nodes are ready", lambda: [n["state"] for n in starling("node", "list")["nodes"]] == ["ready"] * 2)
        yield


def follow_guide() -> str:
    """Runs the guide's commands in ./project, compares what they print with the page, and returns it."""
    variables = {"PATH": f"{BINARY.parent}:{os.environ['PATH']}", "STARLING_STATE": str(Path(ENTRY).resolve())}
    everything, unchecked = "", ""
    for step in steps_of(ROOT / "docs/how-to/fine-tune.md", []):
        if step.kind == "command":
            done = subprocess.run(
                ["sh", "-c", f"exec 2>&1; {step.text}"],
                cwd="project",
                env=os.environ | variables,
                stdout=subprocess.PIPE,
                text=True,
                timeout=COMMAND_SECONDS,
                check=False,
            )
            print(f"$ {step.text}\n{done.stdout}", flush=True)
            assert done.returncode == 0, f"{step.place}: exited with {done.returncode}"
            everything += done.stdout
            unchecked += done.stdout
        elif step.kind == "output":
            # The losses depend on the processor.
            missing = first_missing(re.sub(r"loss=[\d.]+", "loss=…", step.text), unchecked)
            assert not missing, f"{step.place}: this line was not printed: {missing}"
            unchecked = ""
    return everything


def reported_losses(printed: str, rank: int) -> list[float]:
    reports = re.findall(rf"^\[{rank}\] .*starling-metrics: step=(\d+) loss=(\S+)$", printed, re.MULTILINE)
    # Step 15 is repeated after the crash, and must give the same loss.
    distinct = list(dict.fromkeys(reports))
    assert [int(step) for step, _ in distinct] == [5, 10, 15, 20, 25, 30], f"rank {rank} reported {reports}"
    return [float(loss) for _, loss in distinct]


def check_both_ranks_train_and_the_loss_falls(printed: str) -> None:
    for rank in RANKS:
        starts = re.findall(rf"^\[{rank}\] rank {rank} of 2 starts from (\S+)$", printed, re.MULTILINE)
        expected = ["distilbert/distilgpt2", "checkpoints/checkpoint-10", "checkpoints/checkpoint-20"]
        assert starts == expected, f"rank {rank} started from {starts}"
    # Trainer averages the loss over all ranks, so two that trained apart would differ.
    losses = reported_losses(printed, 0)
    assert losses == reported_losses(printed, 1), "the ranks' losses differ"
    assert losses == sorted(losses, reverse=True) and losses[-1] < losses[0] / 4, losses
    recorded = starling("job", "show", "finetune")["metrics"]
    assert recorded == {"step": 30, "loss": losses[-1]}, recorded

    measured = subprocess.check_output(
        [PYTHON, "-c", MEASURE, "../tuned/model"], cwd="project", env=os.environ | job_variables(), text=True
    )
    assert float(measured) < losses[0] / 4, f"the downloaded model has the loss {measured}, after {losses}"
    print(f"Both ranks reported the losses {losses}, and the downloaded model has {float(measured):.3f}.")


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, chdir(folder), cluster():
        shutil.copytree(ROOT / "docs/examples/finetune", "project")
        check_both_ranks_train_and_the_loss_falls(follow_guide())


if __name__ == "__main__":
    main()
