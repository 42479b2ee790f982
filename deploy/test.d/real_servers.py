"""Calls FastAPI, gRPC and Gradio with their usual clients, through another cluster's peer and during rolling updates.

Usage: real_servers.py STARLING_BINARY [CHECK...]
"""

import itertools
import json
import os
import queue
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import grpc
import openai
from selenium import webdriver
from serving_mesh import BINARY, ENTRY, PATIENCE_SECONDS, SERVING, mesh, starling, until
from websockets.sync.client import connect

REPLICA = Path(__file__).with_name("real_servers_replica.py").read_text()
OFFLINE = {
    "GRADIO_ANALYTICS_ENABLED": "False",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "SE_AVOID_STATS": "true",
    "SE_OFFLINE": "true",
    "no_proxy": "*",
}


def status(name: str) -> Any:
    return starling("service", "status", name)


def replicas(name: str) -> set[tuple[int, str]]:
    return {(replica["revision"], replica["state"]) for replica in (status(name)["plan"] or {"replicas": []})["replicas"]}


def set_server_key(value: str) -> None:
    subprocess.run([BINARY, "--state", ENTRY, "secret", "set", "SERVER_KEY"], input=value.encode(), capture_output=True, check=True)


@contextmanager
def service(name: str, server: str, tenant: str = "default", clusters: int = 2, **settings: Any) -> Iterator[tuple[str, str]]:
    """Gives the address and a key of a service that serves."""
    file = {
        "name": name,
        "tenant": tenant,
        "resources": {"cpus": 0.1},
        "run": [sys.executable, "-c", REPLICA, server],
        "env": OFFLINE,
        "secrets": ["SERVER_KEY"] if "api_key_secret" in settings else [],
        "placement": {"clusters": SERVING[:clusters]},
        "service": {"ready": "/", **settings},
    }
    Path("service.json").write_text(json.dumps(file))
    try:
        starling("service", "apply", "service.json", "--wait")
        yield status(name)["url"], starling("service", "key", name)["key"]
    except BaseException:
        for command in ("status", "logs"):
            subprocess.run([BINARY, "--state", ENTRY, "service", command, name], check=False)
        raise
    finally:
        starling("service", "delete", name, "--wait")


def get(url: str, key: str, timeout: float = PATIENCE_SECONDS) -> Any:
    with urlopen(Request(url, headers={"Authorization": f"Bearer {key}"}), timeout=timeout) as response:
        return json.load(response)


def through_update(name: str, ask: Callable[[], str], end: set[tuple[int, str]]) -> None:
    """Asks which revision answers, from before a restart until the replicas are in these states. No call may fail."""
    answers = [ask()]
    starling("service", "restart", name)

    def is_over() -> bool:
        answers.append(ask())
        return answers[-1] == "2" and replicas(name) == end

    until(f"{name} is updated", is_over)
    assert answers[0] == "1", answers
    print(f"{name}: revision 1 gave {answers.count('1')} answers, and revision 2 gave {answers.count('2')}.")


def stream_through_update(name: str, conversation: Callable[[], Any]) -> None:
    """One stream stays with the old replica while that drains, and new ones go to its successor."""
    with conversation() as say:

        def ask() -> str:
            assert say("old") == "old 1"
            with conversation() as say_anew:
                return say_anew("x" * 500_000).removeprefix("x" * 500_000).strip()

        through_update(name, ask, {(1, "stopping"), (2, "ready")})
        assert say("last") == "last 1"
    until("the old replica has ended", lambda: replicas(name) == {(2, "ready")})


def check_blocking() -> None:
    def ask() -> str:
        revision = get(f"{url}/block?seconds=20", key)
        until("the replica is back in rotation", lambda: all(state != "unready" for _, state in replicas("blocking")))
        return revision

    with service("blocking", "fastapi", probe_timeout="2s", dead_after="6s", queue_timeout="5m") as (url, key):
        through_update("blocking", ask, {(2, "ready")})
        assert status("blocking")["plan"]["replicas"][0]["number"] == 2, "a replica was replaced"


def check_websocket() -> None:
    @contextmanager
    def conversation() -> Iterator[Callable[[str], Any]]:
        with connect(f"ws{url[4:]}/echo", additional_headers={"X-Api-Key": key}, compression=None) as socket:
            yield lambda text: socket.send(text) or socket.recv(PATIENCE_SECONDS)
        assert socket.close_code == 1000, socket.close_code

    with service("socket", "fastapi") as (url, key):
        stream_through_update("socket", conversation)


def check_grpc() -> None:
    @contextmanager
    def conversation() -> Iterator[Callable[[str], str]]:
        messages: queue.Queue[bytes] = queue.Queue()
        answers = channel.stream_stream("/test.Echo/Talk")(iter(messages.get, b""), PATIENCE_SECONDS, [("x-api-key", key)])

        def say(text: str) -> str:
            messages.put(text.encode())
            return next(answers).decode()

        yield say
        messages.put(b"")
        assert (list(answers), answers.code()) == ([], grpc.StatusCode.OK)

    with (
        service("echo", "grpc", ready="grpc") as (url, key),
        grpc.insecure_channel(urlsplit(url).netloc, [("grpc.enable_http_proxy", 0)]) as channel,
    ):
        for sent, code in [("wrong", grpc.StatusCode.UNAUTHENTICATED), (key, grpc.StatusCode.UNIMPLEMENTED)]:
            metadata = [("x-api-key", sent), ("starling-service", "echo")]
            failed = channel.unary_unary("/test.Echo/Unknown").future(b"", PATIENCE_SECONDS, metadata)
            assert failed.code() == code, failed
        stream_through_update("echo", conversation)


def check_openai() -> None:
    def ask() -> str:
        answers = [client.chat.completions.create(model=model, messages=[]).choices[0].message.content for model in models]
        assert answers in (["big 1", "small 1"], ["big 2", "small 1"]), answers
        return answers[0][-1]

    set_server_key("first")
    with (
        service("big", "fastapi", api_key_secret="SERVER_KEY", models="org/big") as (url, _),
        service("small", "fastapi", api_key_secret="SERVER_KEY"),
    ):
        key, models = starling("service", "key", "big", "--also", "small")["key"], ["org/big", "small"]
        # The client's own retries would hide failed requests.
        client = openai.OpenAI(base_url=url.replace("/big", "/v1"), api_key=key, max_retries=0)
        until("both models are listed", lambda: [model.id for model in client.models.list()] == models)
        set_server_key("second")
        through_update("big", ask, {(2, "ready")})


def chromium() -> webdriver.Chrome:
    options = webdriver.ChromeOptions()
    # The rule keeps Gradio's page from loading fonts and scripts from other hosts.
    local = "--host-resolver-rules=MAP *.localhost 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    for flag in ("--headless", "--no-sandbox", "--disable-dev-shm-usage", "--no-proxy-server", "--disable-background-networking", local):
        options.add_argument(flag)
    browser = webdriver.Chrome(options, webdriver.ChromeService(shutil.which("chromedriver")))
    browser.implicitly_wait(PATIENCE_SECONDS / 3)
    return browser


def sign_in(browser: webdriver.Chrome, url: str, key: str) -> None:
    browser.get(url)
    browser.find_element("name", "key").send_keys(key + "\n")
    until("the browser has signed in", lambda: browser.title != "Sign in")


def check_gradio() -> None:
    numbers = itertools.count()

    def ask() -> str:
        text = f"question-{next(numbers)}"
        question, answer = (browser.find_element("css selector", f"#{box} :is(textarea, input)") for box in ("question", "answer"))
        question.clear()
        question.send_keys(text)
        browser.find_element("css selector", "button.primary").click()
        until(f"{text} is answered", lambda: answer.get_property("value").startswith(f"{text} "))
        return answer.get_property("value")[-1]

    with service("page", "gradio", replicas=2, drain="20s") as (url, key), chromium() as browser:
        sign_in(browser, url, key)
        through_update("page", ask, {(2, "ready")})


def check_origins() -> None:
    fetch = "return fetch(arguments[0], {headers: arguments[1]}).then(response => response.status)"
    opens = """return new Promise(done => Object.assign(new WebSocket(arguments[0]),
        {onopen: event => { event.target.close(); done(true) }, onerror: () => done(false)}))"""
    with (
        service("private", "fastapi") as (url, key),
        service("public", "fastapi", tenant="other", public=True) as (public, _),
        chromium() as browser,
    ):
        own = status("private")["host_url"]
        sign_in(browser, own, key)
        assert browser.execute_script(opens, f"ws{own[4:]}/echo") and browser.execute_script("return document.cookie") == ""
        browser.get(public)
        assert browser.title == "home" and not browser.execute_script(opens, f"ws{own[4:]}/echo")
        assert [browser.execute_script(fetch, url, headers) for headers in ({}, {"Authorization": f"Bearer {key}"})] == [401, 200]
        browser.execute_script("location = arguments[0]", own)
        browser.find_element("link text", "Continue").click()
        until("the page opens", lambda: browser.title == "home")


def check_hung() -> None:
    """Sends five requests a second for five minutes, each of which is given up after 10 s."""
    # In one cluster, because light traffic would never reach a hung replica in the further one.
    with service("hung", "fastapi", clusters=1, replicas=4) as (url, key), ThreadPoolExecutor(64) as pool:
        get(f"{url}/hang", key)
        calls = []
        for _ in range(1500):
            calls.append(pool.submit(get, f"{url}/work", key, 10))
            time.sleep(0.2)
        failed = sum(call.exception() is not None for call in calls)
        print(f"With one of four replicas hung, {failed} of {len(calls)} requests failed.")
        assert 0 < failed < len(calls) / 100 and status("hung")["abandoned"] > 0


def main() -> None:
    os.environ.update(OFFLINE)
    with tempfile.TemporaryDirectory() as folder, chdir(folder), mesh():
        for check in sys.argv[2:] or ("websocket", "grpc", "openai", "blocking", "origins", "gradio", "hung"):
            globals()[f"check_{check}"]()


if __name__ == "__main__":
    main()
