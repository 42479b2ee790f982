#!/usr/bin/env python3
"""Write the state folder fixtures with a released binary. Needs Python 3.9, zstd, and a few minutes.

    ./write_state_folders.py "$(../../../deploy/build-baseline)" FOLDER

Each archive holds a peer's state folder (state/), its configuration (starling.toml), and what the peer's API answered
just before it stopped (expected.json). state_folders.rs opens them with today's binary.
The archive `agents` is of a cluster of plain servers, and also holds an agent's folder (agent/). So does `pools`, whose
machine was started on demand. The archive `paused` holds three peers, one of which was killed under a job.
Run this as an ordinary user, because a peer of root gives its jobs' files to other users.
"""

import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

# State folders contain absolute paths, so they are written at a path that says nothing about the machine.
ROOT = Path("/tmp/starling-fixture")
BINARY = ROOT / "starling"
PROJECT = ROOT / "project"
ENVIRONMENT = {"PATH": "/usr/bin:/bin", "RUST_LOG": "error"}

# With PAUSE, an attempt that finds no checkpoint waits to be stopped.
TRAIN = """\
set -e
step=$(($(cat "$CHECKPOINT_PATH/step" 2>/dev/null || echo 0) + 1))
echo $step >"$CHECKPOINT_PATH/step"
"$STARLING_BIN" checkpoint commit --wait
if [ -n "$PAUSE" ] && [ $step = 1 ]; then echo paused; exec sleep 600; fi
echo "step $step of $(cat "$STARLING_DATA/text") with $PASSWORD" >model
"""

# Counts its attempts in two kept folders. The first attempt waits to be stopped.
KEEP = """\
set -e
echo saved >>results/steps
echo logged >>runs/log
"$STARLING_BIN" checkpoint commit --wait
if [ "$(cat results/steps)" = saved ]; then echo paused; exec sleep 600; fi
cat results/steps runs/log >model
"""

# Each rank saves a shard. The first attempt waits to be paused, and in the next one only the leader ends by itself.
GANG = """\
set -e
echo "$RANK of attempt $STARLING_EPOCH" >>"$CHECKPOINT_PATH/rank-$RANK.pt"
"$STARLING_BIN" checkpoint commit --wait
if [ "$STARLING_EPOCH" = 1 ]; then echo saved; exec sleep 600; fi
if [ "$RANK" = 1 ]; then exec sleep 600; fi
cat "$CHECKPOINT_PATH/rank-0.pt" "$CHECKPOINT_PATH/rank-1.pt" >model
"""

# Fails after it has written to its volume. The job that resumes it reads that file.
VOLUME = """\
set -e
if [ -e "$CHECKPOINT_PATH/step" ]; then exec cp "$STARLING_VOLUME_SCRATCH/note" model; fi
echo written >"$STARLING_VOLUME_SCRATCH/note"
echo 1 >"$CHECKPOINT_PATH/step"
"$STARLING_BIN" checkpoint commit --wait
exit 1
"""

# The certificate lives for the shortest time allowed, so that the tests meet an expired one from the first day on.
CONFIG = """\
name = "{name}"
listen = "127.0.0.1:0"
replicas = 1
[api]
listen = "off"
[ingress]
listen = "127.0.0.1:0"
[[nodes]]
name = "pool"
gpu = "A100-80G"
gpus = 4
cpus = 16
memory = "64G"
[timing]
renew_every = "500ms"
margin = "1s"
probe_every = "never"
[certificate]
lifetime = "10m"
[local]
cgroups = false
"""

# The tests replace ROOT in a configuration by the folder into which they have unpacked it.
WITH_VOLUME = CONFIG + f'[volumes.scratch]\nhost_path = "{ROOT}/volume"\n'

# A peer's own grace period is not extended, so its jobs pause soon. Every peer holds every record.
PAUSING_CONFIG = (
    CONFIG.replace("replicas = 1", "replicas = 3")
    .replace("gpus = 4", "gpus = 4\ncount = 2")
    .replace("[timing]", '[timing]\ngrace = "15s"')
)

SERVERS_CONFIG = """\
name = "{name}"
listen = "127.0.0.1:0"
backend = "machines"
[api]
listen = "off"
[machines]
listen = "127.0.0.1:0"
[certificate]
lifetime = "10m"
[local]
cgroups = false
"""

# The provider's machines are files, each with its agent's join token.
POOL = f"""\
[node_pools.rented]
count = 2
gpu = "H100"
gpus = 4
cpus = 1
memory = "1GiB"
idle_after = "7d"
start = "echo $STARLING_AGENT_JOIN >{ROOT}/provider/$STARLING_NODE"
stop = "rm -f {ROOT}/provider/$STARLING_NODE"
list = "ls {ROOT}/provider"
"""


def until(what, look):
    deadline = time.monotonic() + 90
    while not (found := look()):
        if time.monotonic() > deadline:
            sys.exit(f"gave up waiting until {what}")
        time.sleep(0.1)
    return found


class Peer:
    """A running peer and its API."""

    def __init__(self, state, process):
        self.state, self.process = state, process

    def ask(self, method, path, body=None, key=None):
        headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
        connection = http.client.HTTPConnection("localhost")
        with socket.socket(socket.AF_UNIX) as connection.sock:
            connection.sock.connect(str(self.state / "api.sock"))
            connection.request(method, path, body and json.dumps(body), headers)
            answer = connection.getresponse()
            text = answer.read().decode()
        if answer.status >= 300:
            raise OSError(f"{method} {path}: {answer.status} {text}")
        return json.loads(text) if "json" in answer.getheader("Content-Type") else text

    def get(self, path):
        return self.ask("GET", path)

    def cli(self, *words: str, stdin: str = "") -> str:
        command = [str(BINARY), "--state", str(self.state), *words]
        return subprocess.check_output(command, cwd=PROJECT, env=ENVIRONMENT, input=stdin, text=True).strip()

    def is_open(self, count):
        try:
            clusters = self.get("/v1/clusters")["clusters"]
        except OSError:
            return False
        return sum(c["liveness"] == "alive" and bool(c["gpus"]) and not c.get("closed") for c in clusters) == count

    def stop(self):
        self.process.terminate()
        if self.process.wait() != 0:
            sys.exit("the peer did not stop cleanly")

    def await_state(self, path, state):
        until(f"{path} is {state}", lambda: self.get(path)["state"] == state)


@contextmanager
def started(*words: object) -> Iterator["subprocess.Popen[bytes]"]:
    process = subprocess.Popen([str(word) for word in (BINARY, *words)], cwd=ROOT, env=ENVIRONMENT)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


@contextmanager
def running(name: str, state: Path, *flags: str, template: str = CONFIG) -> Iterator[Peer]:
    config = state.with_suffix(".toml")
    config.write_text(template.format(name=name))
    with started("up", "--config", config, "--state", state, *flags) as process:
        yield Peer(state, process)


def free_names(state: Path) -> None:
    """Free two names. The short retention that this takes would delete jobs too, so it comes before them."""
    with running("alpha", state, template=CONFIG + '[limits]\nretain = "1s"\n') as peer:
        until("the cluster is open", lambda: peer.is_open(1))
        for name in ("EARLY", "FREED", "REUSED"):
            peer.cli("secret", "set", name, stdin="first-value")
        for name in ("FREED", "REUSED"):
            peer.cli("secret", "rm", name)
        until("both names are freed", lambda: re.search(r"names_reclaimed\S* 2\n", peer.get("/metrics")))
        peer.cli("secret", "set", "REUSED", stdin="second-value")
        peer.stop()


def keep_folders(peer: Peer, runner: Path) -> tuple[str, object]:
    """Leave a cancelled job with kept folders. Return its id, and the spec of its guard in the folder `runner`."""
    spec = {"name": "kept-folders", "run": KEEP, "checkpoint": ["./results", "./runs"], "outputs": "model"}
    job = peer.ask("POST", "/v1/jobs", spec)["id"]
    peer.await_state(f"/v1/jobs/{job}", "running")
    until("the job has saved", lambda: "paused" in peer.get(f"/v1/jobs/{job}/logs"))
    [file] = runner.glob(f"attempts/{job}*/spec.json")
    guard_spec = json.loads(file.read_text())
    peer.cli("cancel", job)
    until("its files are stored", lambda: peer.get(f"/v1/jobs/{job}/wait?timeout=5s")["done"])
    peer.cli("job", "keep", job)
    return job, guard_spec


class Workload:
    """The work that a fixture holds, by name, and the requests that made it."""

    def __init__(self, peer):
        self.peer, self.jobs, self.keyed = peer, {}, []

    def submit(self, name, state, **spec):
        self.jobs[name] = self.create("/v1/jobs", {"name": name, "run": f"echo {name} ran", **spec})
        self.peer.await_state(f"/v1/jobs/{self.jobs[name]}", state)

    def create(self, path, request):
        key = f"key-{request['name']}"
        made = self.peer.ask("POST", path, request, key)["id"]
        self.keyed.append({"path": path, "key": key, "request": request, "id": made})
        return made

    def move_a_record(self):
        """Store a job on a second peer and remove that peer, which moves the record to the first."""
        alpha = self.peer
        join = f"{alpha.ask('POST', '/v1/tokens')['token']}@{alpha.get('/v1/peer')['listen']}"
        with running("beta", ROOT / "beta", "--join", join) as beta:
            until("two clusters are open", lambda: alpha.is_open(2) and beta.is_open(2))
            while True:
                spec = {"name": "moved", "run": "echo moved ran", "placement": {"clusters": "alpha"}}
                job = beta.ask("POST", "/v1/jobs", spec)["id"]
                alpha.await_state(f"/v1/jobs/{job}", "succeeded")
                if alpha.get(f"/v1/jobs/{job}")["homes"] == ["beta"]:
                    break
            beta.ask("POST", "/v1/drain")
            until("the record has moved", lambda: alpha.get(f"/v1/jobs/{job}")["homes"] == ["alpha"])
            until("beta holds nothing", lambda: not beta.get("/v1/local/jobs")["jobs"])
            alpha.ask("DELETE", "/v1/members/beta")
        self.jobs["moved"] = job

    def train(self, name: str, **keys: object) -> str:
        spec = {"name": name, "tenant": "text", "workdir": ".", "run": "sh train.sh", "checkpoint": "auto"}
        files = {"data": "corpus", "outputs": "model", "secrets": ["PASSWORD"]}
        (PROJECT / "job.yaml").write_text(json.dumps({**spec, **files, **keys}))
        self.jobs[name] = json.loads(self.peer.cli("--json", "submit", "job.yaml"))["id"]
        return str(self.jobs[name])

    def store_data(self) -> None:
        """Make what stored_data.rs reads. It leaves a job with a checkpoint, which waits for all four GPUs."""
        cli = self.peer.cli
        (PROJECT / "train.sh").write_text(TRAIN)
        (ROOT / "corpus").mkdir()
        for text in ("first", "second"):
            (ROOT / "corpus/text").write_text(text)
            cli("data", "put", "corpus", "../corpus", "--tenant", "text")
        cli("secret", "set", "PASSWORD", "--tenant", "text", stdin="open-sesame")
        cli("wait", self.train("trained", resources={"gpus": 1}))
        self.submit("outputs", "succeeded", run="echo plain >model", outputs="model")
        self.submit("dataset", "succeeded", tenant="text", data="corpus@1")
        self.submit("requirements", "succeeded", start_by="1s")
        paused = self.train("interrupted", resources={"gpus": 4}, env={"PAUSE": "yes"})
        self.peer.await_state(f"/v1/jobs/{paused}", "running")
        until("the job has saved", lambda: "paused" in self.peer.get(f"/v1/jobs/{paused}/logs"))

    def add_volumes_and_shards(self) -> None:
        """Make a failed job that has written to a volume, and a held one whose groups divide two datasets."""
        self.submit("volume", "failed", run=VOLUME, volumes="scratch", checkpoint="auto", outputs="model", retries=0)
        for shard in ("east", "west"):
            (ROOT / shard).mkdir()
            (ROOT / shard / "text").write_text(f"{shard}\n")
            self.peer.cli("data", "put", shard, f"../{shard}")
        groups = [{"name": name, "resources": {"gpus": 1}} for name in ("a", "b")]
        data = [{"uri": shard, "stage": "split"} for shard in ("east", "west")]
        run = 'echo "$STARLING_DATA_SHARE $(cat "$STARLING_DATA/text")"'
        self.submit("shards", "pending", hold=True, groups=groups, communication="async", data=data, run=run)

    def add_service_and_users(self) -> None:
        """The service has no replica until it is called, so that no process outlives the fixture."""
        cli = self.peer.cli
        idle = {"ready": "/health", "replicas": {"min": 0, "max": 1}}
        service = {"name": "chat", "run": 'exec "$STARLING_BIN" work serve', "service": idle}
        (PROJECT / "chat.yaml").write_text(json.dumps(service))
        cli("service", "apply", "chat.yaml")
        self.data = {"service_key": cli("service", "key", "chat")}
        # Its models and its second key each need format 2.
        (PROJECT / "llm.yaml").write_text(json.dumps(service | {"name": "llm", "service": idle | {"models": ["tiny"]}}))
        cli("service", "apply", "llm.yaml")
        self.features["model_key"] = cli("key", "add", "llm")
        self.features["limited_key"] = cli("key", "add", "llm", "--name", "slow", "--also", "chat", "--per-minute", "1")
        for user in ("ada", "bob"):
            cli("user", "add", user, "--role", "member", "--tenant", "text")
        self.data["token"] = json.loads(cli("--json", "user", "token", "ada"))["token"]
        self.data["revoked_token"] = json.loads(cli("--json", "user", "token", "bob"))["token"]
        cli("user", "revoke", "bob", "--all")

    def fill(self):
        gpu = {"gpus": 1}
        groups = [{"name": "learner", "resources": gpu}, {"name": "actors", "resources": gpu}]
        self.jobs["kept-folders"], guard_spec = keep_folders(self.peer, self.peer.state)
        self.features = {"guard_spec": guard_spec}
        self.peer.ask("PUT", "/v1/tenants/vision", {"gpus": 3, "weight": 2})
        self.submit("succeeded", "succeeded", tenant="vision", resources=gpu, env={"GREETING": "grüß dich"})
        self.submit("failed", "failed", run="echo failed ran; exit 3", retries=1)
        self.submit("array", "succeeded", array=3, resources=gpu)
        self.submit("groups", "succeeded", groups=groups)
        self.submit("dependent", "succeeded", after=self.jobs["succeeded"])
        self.add_volumes_and_shards()
        self.store_data()
        # A guard's spec is deleted with the end of its attempt, so keep a copy of one.
        self.submit("cancelled", "running", run="exec sleep 600")
        self.guard_spec = (self.peer.state / f"attempts/{self.jobs['cancelled']}-1/spec.json").read_text()
        # These wait for `held` to be released,
        self.submit("held", "pending", hold=True, tenant="vision", resources=gpu)
        self.submit("waiting-dependent", "pending", after=self.jobs["held"])
        self.submit("waiting-groups", "pending", after=self.jobs["held"], groups=groups)
        # and these for the reservation to end.
        request = {"name": "kept", "tenant": "speech", "gpus": 2, "cluster": "alpha", "from": "now", "for": "30d"}
        self.reservation = self.create("/v1/reservations", request)
        self.peer.await_state(f"/v1/reservations/{self.reservation}", "running")
        self.peer.await_state(f"/v1/jobs/{self.jobs['interrupted']}", "pending")
        self.submit("waiting", "pending", resources={"gpus": 4})
        self.submit("edited", "pending", resources={"gpus": 4}, max_runtime="1h")
        self.peer.cli("job", "set", self.jobs["edited"], "--priority", "40", "--max-runtime", "12h", "--hold")
        self.submit("waiting-array", "running", array="0-2%2", resources={"gpus": 4})
        until("the array has opened", lambda: len(self.members("waiting-array")) == 2)

    def members(self, array):
        return [job["id"] for job in self.peer.get(f"/v1/jobs?array={self.jobs[array]}")["jobs"]]

    def change(self):
        """Rewrite rows that are in the database already, so that a reader must prefer the log or the packs."""
        self.peer.ask("POST", f"/v1/jobs/{self.jobs['cancelled']}/cancel")
        self.peer.await_state(f"/v1/jobs/{self.jobs['cancelled']}", "cancelled")
        self.peer.ask("PUT", "/v1/tenants/vision", {"gpus": 2})
        until("the tenant holds nothing", lambda: self.peer.get("/v1/tenants/vision")["held"]["gpus"] == 0)

    def flood(self):
        """Fill a log file. The store packs its rows if they are more than 512 and came within ten seconds."""

        def headers():
            logs = sorted(self.peer.state.glob("store.?.log"))
            with ExitStack() as files:
                return [files.enter_context(log.open("rb")).read(20) for log in logs]

        def checkpoint_runs():
            try:
                threads = Path(f"/proc/{self.peer.process.pid}/task").glob("*/comm")
                return any(thread.read_text().startswith("store check") for thread in threads)
            except OSError:
                return True

        ballast = {"name": "ballast", "hold": True, "run": ": " + "x" * 6_000}
        before, turned = headers(), False
        while not turned:
            # One more commit after the turn, so that the checkpoint has begun and the new log is not empty.
            turned = headers() != before
            self.peer.ask("POST", "/v1/submissions", {"jobs": [ballast] * 10})
        until("the checkpoint is done", lambda: not checkpoint_runs())

    def expected(self):
        jobs = [*self.jobs.values(), *self.members("array"), *self.members("waiting-array")]
        jobs += [f"{self.jobs['groups']}.{group}" for group in ("learner", "actors")]
        paths = [f"/v1/jobs/{job}{view}" for job in jobs for view in ("", "/record")]
        paths += [f"/v1/reservations/{self.reservation}", "/v1/tenants/vision", "/v1/members", "/v1/jobs?limit=1000"]
        paths += ["/v1/datasets/corpus", "/v1/secrets", "/v1/users", "/v1/services/chat/file"]
        paths += ["/v1/services/llm/file"]
        usage = self.peer.get("/v1/usage?since=1d&by=tenant")["rows"]
        for row in usage:
            # It depends on when the question is asked.
            del row["average_gpus"]
        return {
            "data": self.data | {"usage": usage},
            "features": self.features,
            "written_at_ms": int(time.time() * 1000),
            "jobs": self.jobs,
            "reservation": self.reservation,
            "keyed": self.keyed,
            "guard_spec": json.loads(self.guard_spec),
            "logs": {
                job: self.peer.get(f"/v1/jobs/{job}/logs") for job in (self.jobs["succeeded"], self.jobs["failed"])
            },
            "answers": {path: self.peer.get(path) for path in paths},
        }


def write(kind, archive):
    state = ROOT / "state"
    volume = ROOT / "volume"
    volume.mkdir()
    free_names(state)
    with running("alpha", state, template=WITH_VOLUME) as peer:
        until("the cluster is open", lambda: peer.is_open(1))
        work = Workload(peer)
        work.move_a_record()
        work.fill()
        peer.stop()
    # The clean stop has moved every row into the database. What follows lies over that, in the log or in packs.
    begun = time.monotonic()
    with running("alpha", state, template=WITH_VOLUME) as work.peer:
        until("the cluster is open", lambda: work.peer.is_open(1))
        work.change()
        work.add_service_and_users()
        if kind == "packed":
            work.flood()
            if time.monotonic() - begun > 10:
                sys.exit("the log filled too slowly for its rows to be packed: try again on an idle machine")
        expected = work.expected()
        if kind == "stopped":
            work.peer.stop()
    pack(archive, expected, state, volume)


def write_agents(archive: Path) -> None:
    """Kill a peer and its agent, after a job has saved there. Their token can admit one more machine."""
    state, agent = ROOT / "state", ROOT / "agent"
    with running("alpha", state, template=SERVERS_CONFIG) as peer:
        until("the peer answers", lambda: peer.is_open(0))
        join = peer.cli("node", "token", "--uses", "2", "--ttl", "7d").split()[-1]
        with started("--state", agent, "agent", "--name", "first", "--virtual-gpus", "H100:4", "--join", join):
            until("the cluster is open", lambda: peer.is_open(1))
            job, _ = keep_folders(peer, agent)
    pack(archive, {"written_at_ms": int(time.time() * 1000), "job": job, "token": join.split("@")[0]}, state, agent)


def write_pools(archive: Path) -> None:
    """Kill a peer and the agent of a machine that it has started, after a job has saved there."""
    state, agent, provider = ROOT / "state", ROOT / "agent", ROOT / "provider"
    provider.mkdir()
    with running("alpha", state, template=SERVERS_CONFIG + POOL) as peer:
        until("the peer answers", lambda: peer.is_open(0))
        until("the pool is offered", lambda: "on demand" in peer.cli("cluster", "list"))
        first = peer.ask("POST", "/v1/jobs", {"run": "true", "resources": {"gpus": 4}})["id"]
        [machine] = until("a machine is started", lambda: [file for file in provider.iterdir() if file.read_text()])
        join = machine.read_text().strip()
        with started("--state", agent, "agent", "--name", machine.name, "--virtual-gpus", "H100:4", "--join", join):
            peer.await_state(f"/v1/jobs/{first}", "succeeded")
            job, _ = keep_folders(peer, agent)
    expected = {"written_at_ms": int(time.time() * 1000), "job": job, "machine": machine.name}
    pack(archive, expected, state, agent, provider)


def write_paused(archive: Path) -> None:
    """Kill gamma under a gang, and the other two peers once the gang is paused and its record says so."""
    state, beta_state, gamma_state = ROOT / "state", ROOT / "beta", ROOT / "gamma"
    with ExitStack() as peers:
        alpha = peers.enter_context(running("alpha", state, template=PAUSING_CONFIG))
        until("the cluster is open", lambda: alpha.is_open(1))

        def join(name: str, folder: Path) -> Peer:
            address = f"{alpha.ask('POST', '/v1/tokens')['token']}@{alpha.get('/v1/peer')['listen']}"
            return peers.enter_context(running(name, folder, "--join", address, template=PAUSING_CONFIG))

        beta, gamma = join("beta", beta_state), join("gamma", gamma_state)
        until("three clusters are open", lambda: all(peer.is_open(3) for peer in (alpha, beta, gamma)))
        work = Workload(alpha)
        at_gamma = {"clusters": "gamma"}
        work.submit("brief", "succeeded", placement=at_gamma)
        until("its log is in its record", lambda: "small_logs" in str(alpha.get(f"/v1/jobs/{work.jobs['brief']}/record")))
        checkpoint = {"path": "auto", "shards": "rank-{node}.pt"}
        keys = {"nodes": 2, "ends_with": 0, "checkpoint": checkpoint, "outputs": "model", "placement": at_gamma}
        work.submit("gang", "running", run=GANG, **keys)
        gang = work.jobs["gang"]
        until("both ranks have saved", lambda: alpha.cli("logs", gang).count("saved") == 2)
        listing = ("--json", "checkpoint", "list", gang)
        until("the save is durable", lambda: '"durable":true' in "".join(alpha.cli(*listing).split()))
        attempt = gamma_state / f"attempts/{gang}-1"
        guard = json.loads((attempt / "guarded").read_text())["guard"]["pid"]
        try:
            gamma.process.kill()
            until("the gang is paused", lambda: any("paused" in log.read_text() for log in attempt.glob("logs/*.err")))
            until("its record says so", lambda: "paused" in str(alpha.get(f"/v1/jobs/{gang}")["reason"]))
            paths = [f"/v1/jobs/{job}{view}" for job in work.jobs.values() for view in ("", "/record")]
            expected = {
                "written_at_ms": int(time.time() * 1000),
                "jobs": work.jobs,
                "guard_spec": json.loads((attempt / "spec.json").read_text()),
                "answers": {path: alpha.get(path) for path in paths},
            }
            peers.close()
            pack(archive, expected, state, beta_state, gamma_state, ROOT / "beta.toml", ROOT / "gamma.toml")
        finally:
            os.kill(guard, signal.SIGTERM)
            until("the supervisor has ended", lambda: not Path(f"/proc/{guard}").exists())


def pack(archive: Path, expected: object, *folders: Path) -> None:
    (ROOT / "expected.json").write_text(json.dumps(expected, indent=1))

    def anonymous(entry):
        entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
        return entry if entry.isfile() or entry.isdir() else None

    with tarfile.open(ROOT / "fixture.tar", "w", format=tarfile.GNU_FORMAT) as tar:
        for folder in folders:
            tar.add(folder, folder.name, filter=anonymous)
        tar.add(ROOT / "state.toml", "starling.toml", filter=anonymous)
        tar.add(ROOT / "expected.json", "expected.json", filter=anonymous)
    subprocess.run(["zstd", "-q", "-f", "-12", "--long=25", ROOT / "fixture.tar", "-o", archive], check=True)


def main():
    if len(sys.argv) < 3:
        sys.exit("usage: write_state_folders.py BINARY FOLDER [stopped|killed|packed|agents|pools|paused]...")
    for kind in sys.argv[3:] or ("stopped", "killed", "packed", "agents", "pools", "paused"):
        # Fails if the folder exists, so that nothing of somebody else's is removed below.
        ROOT.mkdir(mode=0o700)
        try:
            PROJECT.mkdir()
            shutil.copy(sys.argv[1], BINARY)
            archive = Path(sys.argv[2]) / f"{kind}.tar.zst"
            if kind == "agents":
                write_agents(archive)
            elif kind == "pools":
                write_pools(archive)
            elif kind == "paused":
                write_paused(archive)
            else:
                write(kind, archive)
        finally:
            # The folders of cached datasets are read-only.
            subprocess.run(["chmod", "-R", "u+w", ROOT], check=True)
            shutil.rmtree(ROOT)
        print(f"wrote {kind}.tar.zst")


if __name__ == "__main__":
    main()
