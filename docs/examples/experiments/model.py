"""A tiny language model that needs only Python. It learns which letter follows which from Python's own help texts.

    python model.py train --lr 0.1    saves to the folder `model`, and continues from it
    python model.py evaluate FOLDER   scores a saved model on text that it has not seen
    python model.py serve FOLDER      answers GET /LETTERS with the likeliest next letter
"""

import argparse
import json
import math
import os
import random
import re
import subprocess
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from pathlib import Path
from pydoc_data.topics import topics

LETTERS = " abcdefghijklmnopqrstuvwxyz"
FILE = "weights.json"
BATCH, HELD_OUT = 200, 2000
# A step is quick, so it is stretched to leave the reader time to interfere.
STEP_SECONDS = 0.2

Weights = list[list[float]]


def read_pairs() -> list[tuple[int, int]]:
    """Each letter of the text, with the one after it."""
    text = re.sub("[^a-z]+", " ", topics["types"].lower())
    return list(pairwise(map(LETTERS.index, text)))


def softmax(scores: list[float]) -> list[float]:
    highest = max(scores)
    powers = [math.exp(score - highest) for score in scores]
    total = sum(powers)
    return [power / total for power in powers]


def held_out_loss(weights: Weights, pairs: list[tuple[int, int]]) -> float:
    chances = [softmax(row) for row in weights]
    return -sum(math.log(chances[letter][following]) for letter, following in pairs[:HELD_OUT]) / HELD_OUT


def load(folder: Path) -> tuple[int, Weights]:
    saved = json.loads((folder / FILE).read_text())
    return saved["step"], saved["weights"]


def save(folder: Path, step: int, weights: Weights) -> None:
    folder.mkdir(exist_ok=True)
    partial = folder / "weights.tmp"
    partial.write_text(json.dumps({"step": step, "weights": weights}))
    partial.replace(folder / FILE)
    # Without this, Starling would take a snapshot every five minutes.
    if starling := os.environ.get("STARLING_BIN"):
        subprocess.run([starling, "checkpoint", "commit"], check=True, stdout=subprocess.DEVNULL)


def train(folder: Path, lr: float, steps: int) -> None:
    pairs = read_pairs()
    done, weights = load(folder) if (folder / FILE).exists() else (0, [[0.0] * len(LETTERS) for _ in LETTERS])
    print(f"starting after step {done} with lr {lr}", flush=True)
    for step in range(done + 1, steps + 1):
        for letter, following in random.Random(step).choices(pairs[HELD_OUT:], k=BATCH):
            for other, chance in enumerate(softmax(weights[letter])):
                weights[letter][other] -= lr * (chance - (other == following))
        print(f"starling-metrics: step={step} loss={held_out_loss(weights, pairs):.4f}", flush=True)
        if step % 20 == 0 or step == steps:
            save(folder, step, weights)
        time.sleep(STEP_SECONDS)


def serve(folder: Path) -> None:
    _, weights = load(folder)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            scores = weights[max(LETTERS.find(self.path[-1]), 0)]
            body = (self.path[1:] + LETTERS[scores.index(max(scores))] + "\n").encode()
            self.send_response(200)
            self.send_header("Content-Type", "text/plain")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("task", choices=["train", "evaluate", "serve"])
    parser.add_argument("folder", type=Path, nargs="?", default=Path("model"))
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--steps", type=int, default=100)
    args = parser.parse_args()
    if args.task == "train":
        train(args.folder, args.lr, args.steps)
    elif args.task == "evaluate":
        step, weights = load(args.folder)
        print(f"after step {step}, the loss is {held_out_loss(weights, read_pairs()):.4f}")
    else:
        serve(args.folder)


if __name__ == "__main__":
    main()
