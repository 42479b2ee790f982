"""Runs the commands and the example of docs/reference/python-client.md against a peer, then checks its GET schemas.

The only argument is the starling binary. The tools of python-requirements.txt must be on the PATH.
"""

import importlib
import json
import os
import pkgutil
import re
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import requests
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings

HERE = Path(__file__).resolve().parent
PAGE = (HERE / "../../docs/reference/python-client.md").read_text()


def block(language):
    return re.search(f"```{language}\n(.*?)```", PAGE, re.DOTALL)[1]


def run(*command):
    done = subprocess.run(command, text=True, capture_output=True, timeout=600, check=False)
    assert done.returncode == 0, f"{command} failed:\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def follow_the_page():
    install, commands = block("sh").split("\n", 1)
    assert install.removeprefix("pip install ") in (HERE / "python-requirements.txt").read_text().splitlines(), install
    said = run("bash", "-euc", commands)
    # The generator leaves out what it cannot handle, and only warns. The page names the two expected warnings.
    warnings = [w for w in said.split("WARNING")[1:] if not re.search("content.type application/(yaml|openmetrics)", w)]
    assert not warnings and "Unable to" not in said, said

    sys.path.insert(0, os.getcwd())
    modules = [module.name for module in pkgutil.walk_packages(["starling_client"], "starling_client.")]
    for name in modules:
        importlib.import_module(name)
    for methods in json.loads(Path("openapi.json").read_text())["paths"].values():
        for operation in methods.values():
            name = operation["operationId"].replace("-", "_")
            assert f"starling_client.api.default.{name}" in modules, f"the client lacks {name}"

    printed = run(sys.executable, "-c", block("python"))
    assert printed == block("text"), printed
    print(f"The client has {len(modules)} modules that import, and the example works.")


def check_get_schemas(url, token):
    """Whatever a schema allows must not be refused as a bad request."""
    checked = 0
    for result in schemathesis.openapi.from_path("openapi.json").include(method="GET").get_all_operations():
        operation = result.ok()

        @given(case=operation.as_strategy())
        @settings(
            max_examples=25,
            derandomize=True,
            deadline=None,
            phases=[Phase.generate],
            suppress_health_check=list(HealthCheck),
        )
        def accepts(case):
            request = case.as_transport_kwargs(base_url=url, headers={"Authorization": f"Bearer {token}"})
            # Only the status is read, because an event stream never ends.
            with requests.request(**request, stream=True, timeout=60) as response:
                assert response.status_code not in (400, 500), f"{response.url}: {response.text}"

        accepts()
        checked += 1
    assert checked >= 35, checked
    print(f"{checked} GET routes accept what their schemas allow.")


def main(binary):
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ.update(STARLING_STATE=f"{folder}/state", no_proxy="*")
        command = [binary, "up", "--name", "solo", "--listen", "127.0.0.1:0", "--api", "127.0.0.1:0"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as peer:
            try:
                assert any("is up" in line for line in peer.stdout), "the peer did not start"
                threading.Thread(target=sys.stderr.writelines, args=[peer.stdout]).start()
                about = run("curl", "-fsS", "--unix-socket", "state/api.sock", "http://localhost/v1/peer")
                follow_the_page()
                check_get_schemas(f"http://{json.loads(about)['api']}", Path("state/api.token").read_text().strip())
            finally:
                peer.terminate()
                peer.wait()


if __name__ == "__main__":
    main(sys.argv[1])
