"""Serves TensorBoard and Jupyter in a job (`serve`), and uses both as a browser would (`visit BOARD JUPYTER`)."""

import json
import os
import socket
import sys
import time
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

TOKEN = "notebook-test"


def serve():
    from jupyter_server.serverapp import ServerApp
    from tensorboard.program import TensorBoard
    from tensorboard.summary import Writer

    writer = Writer("runs")
    for step in range(3):
        writer.add_scalar("loss", 0.5**step, step)
    writer.close()
    board = TensorBoard()
    board.configure(logdir="runs", host="127.0.0.1", port=0, load_fast="false")
    board_port = board.launch().rstrip("/").rpartition(":")[2]
    # Jupyter cannot report a port that the kernel chose. If this one is taken meanwhile, it tries others.
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    os.environ["HOME"] = os.getcwd()
    jupyter = ServerApp.instance()
    jupyter.initialize(["--ip=127.0.0.1", f"--port={port}", "--allow-root", f"--IdentityProvider.token={TOKEN}"])
    jupyter.io_loop.add_callback(Path("ports").write_text, f"{board_port} {jupyter.port}\n")
    jupyter.start()


def fetch(address, data=None):
    with build_opener(ProxyHandler({})).open(f"http://{address}", data, timeout=90) as answer:
        return answer.read()


def visit(board, jupyter):
    from websocket import create_connection

    assert b"TensorBoard" in fetch(board)
    scalars = f"{board}/data/plugin/scalars"
    points = []
    while len(points) < 3:
        time.sleep(0.1)
        if b"loss" in fetch(f"{scalars}/tags"):
            points = json.loads(fetch(f"{scalars}/scalars?run=.&tag=loss"))
    # TensorBoard may list a point more than once.
    print([value for _, _, value in sorted(set(map(tuple, points)), key=lambda point: point[1])])

    kernel = json.loads(fetch(f"{jupyter}/api/kernels?token={TOKEN}", b"{}"))["id"]
    url = f"ws://{jupyter}/api/kernels/{kernel}/channels?token={TOKEN}"
    channels = create_connection(url, timeout=90, http_no_proxy=["127.0.0.1"])
    header = {"msg_id": "1", "msg_type": "execute_request", "session": "1", "username": "ada", "version": "5.3"}
    code = "from os import environ as e; e['STARLING_JOB_ID'] + ' ' + e['STARLING_CLUSTER']"
    request = {"header": header, "parent_header": {}, "metadata": {}, "content": {"code": code, "silent": False}}
    channels.send(json.dumps({"channel": "shell", **request}))
    while (message := json.loads(channels.recv()))["msg_type"] != "execute_result":
        assert message["msg_type"] != "error", message
    print(message["content"]["data"]["text/plain"].strip("'"))


if sys.argv[1] == "serve":
    serve()
else:
    visit(*sys.argv[2:])
