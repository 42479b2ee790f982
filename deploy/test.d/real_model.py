"""Serves a real model with llama.cpp, and calls it with OpenAI's client while a cluster is killed and during an update.

Usage: real_model.py STARLING_BINARY LLAMA_SERVER
"""

import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from pathlib import Path

import openai
from huggingface_hub import snapshot_download
from serving_mesh import ENTRY, PATIENCE_SECONDS, SERVING, kill, mesh, starling, until

LLAMA_SERVER = Path(sys.argv[2]).resolve()
CONVERTER = Path(__file__).resolve().with_name("to_gguf.py")
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
REPLICAS = 2
QUESTION = {
    "model": "chat",
    "messages": [{"role": "user", "content": "What is the capital of France?"}],
    "temperature": 0,
}


def apply(context: int) -> None:
    # llama.cpp gives its alias as the model of each answer, so a caller learns which replica answered.
    run = (
        f'exec "{LLAMA_SERVER}" --model "$STARLING_DATA/model.gguf" --host 127.0.0.1 --port "$PORT" --offline'
        f' --threads 1 --parallel 2 --ctx-size {context} --alias "$STARLING_CLUSTER/$STARLING_REVISION"'
    )
    service = {
        "name": "chat",
        "resources": {"gpus": 1},
        "data": ["weights"],
        "run": run,
        "placement": {"clusters": SERVING},
        "service": {"ready": "/health", "slots": 2, "replicas": {"min": REPLICAS, "max": REPLICAS}},
    }
    Path("chat.yaml").write_text(json.dumps(service))
    starling("service", "apply", "chat.yaml")


def await_replicas(revision: int, clusters: set[str]) -> None:
    """Waits until these clusters run all replicas, each ready and of this revision."""
    shown = None

    def settled() -> bool:
        nonlocal shown
        plan = starling("service", "status", "chat")["plan"] or {"replicas": []}
        replicas = [(r["cluster"], r["revision"], r["state"]) for r in plan["replicas"]]
        if replicas != shown:
            shown = replicas
            print("  replicas:", replicas)
        there = [replica for replica in replicas if replica[0] in clusters]
        return len(there) == REPLICAS and set(there) == {(cluster, revision, "ready") for cluster in clusters}

    until(f"revision {revision} serves at {clusters}", settled)


def ask(client: openai.OpenAI) -> str:
    """Streams an answer, checks it, and returns who gave it as CLUSTER/REVISION."""
    chunks = list(client.chat.completions.create(**QUESTION, max_tokens=12, stream=True))
    pieces = [chunk.choices[0].delta.content for chunk in chunks if chunk.choices[0].delta.content]
    assert len(pieces) > 1 and "Paris" in "".join(pieces) and chunks[-1].choices[0].finish_reason, chunks
    return chunks[0].model


def asking_during(client: openai.OpenAI, work: Callable[[], None]) -> list[str]:
    """Asks again and again from before `work` until after it, and returns who answered. No request may fail."""
    done = threading.Event()

    def caller() -> list[str]:
        answered = []
        while not done.is_set():
            answered.append(ask(client))
        return answered

    first = ask(client)
    with ThreadPoolExecutor() as pool:
        during = pool.submit(caller)
        try:
            work()
        finally:
            done.set()
        return [first, *during.result(), ask(client)]


def check_plain_calls(client: openai.OpenAI) -> None:
    answer = client.chat.completions.create(**QUESTION, max_tokens=12).choices[0].message.content
    assert answer and "Paris" in answer, answer
    print(f"Through {ENTRY}, the model answers: {answer}")
    try:
        client.with_options(api_key="wrong").models.list()
    except openai.AuthenticationError as error:
        assert error.code == "invalid_api_key", error
    else:
        raise AssertionError("a wrong key was accepted")


def check_rolling_update(client: openai.OpenAI) -> None:
    def update() -> None:
        apply(context=2048)
        await_replicas(2, set(SERVING))

    revisions = [origin.split("/")[1] for origin in asking_during(client, update)]
    assert (revisions[0], revisions[-1]) == ("1", "2"), revisions
    print(f"During the update, revision 1 gave {revisions.count('1')} answers and revision 2 gave {revisions.count('2')}.")


def check_killed_cluster(client: openai.OpenAI) -> None:
    stream = client.chat.completions.create(**QUESTION, max_tokens=900, stream=True, extra_body={"ignore_eos": True})
    killed = next(stream).model.split("/")[0]
    kill(killed)
    try:
        rest = list(stream)
    except openai.APIConnectionError as error:
        print(f"{killed} was killed during an answer, and the client raised: {error!r}")
    else:
        raise AssertionError(f"the broken stream ended cleanly with {rest[-1:]}")

    (survivor,) = set(SERVING) - {killed}
    answered = asking_during(client, lambda: await_replicas(2, {survivor}))
    assert set(answered) == {f"{survivor}/2"}, answered
    print(f"{survivor} gave all {len(answered)} answers until it had replaced the lost replica.")


def main() -> None:
    model = snapshot_download(MODEL, allow_patterns=["config.json", "tokenizer*.json", "model.safetensors"])
    os.environ["no_proxy"] = "*"
    with tempfile.TemporaryDirectory() as folder, chdir(folder), mesh():
        Path("weights").mkdir()
        subprocess.run([sys.executable, CONVERTER, model, "weights/model.gguf"], check=True)
        starling("data", "put", "weights", "weights")
        apply(context=1024)
        key = starling("service", "key", "chat")["key"]
        await_replicas(1, set(SERVING))
        url = starling("service", "status", "chat")["url"]
        # The client's own retries would hide failed requests.
        client = openai.OpenAI(base_url=f"{url}/v1", api_key=key, max_retries=0, timeout=PATIENCE_SECONDS)
        check_plain_calls(client)
        check_rolling_update(client)
        check_killed_cluster(client)


if __name__ == "__main__":
    main()
