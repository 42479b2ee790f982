"""Imitated agents and supervisors. They speak the real protocols to a peer, and only pretend to run their ranks."""

import asyncio
import base64
import hashlib
import hmac
import json
import os
import platform
import random
import socket
import ssl
import time
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

Json = dict[str, Any]
GPUS = 12
RACK = 10
# The intervals of real agents and supervisors with the default settings.
GRACE = 45.0
ASK_EVERY = 4.5
SAMPLE_EVERY = 10.0
PING_EVERY = 5.0
ANSWER_WITHIN = 2.0
LOG_LINE = b"epoch 3 | step 1200 | loss 2.3456 | learning rate 0.000300 | 41,000 tokens a second | memory 71.2 GiB\n"
BROKEN = (OSError, EOFError, ValueError, asyncio.TimeoutError)


def wall_ms() -> int:
    return int(time.time() * 1000)


def samples_text() -> str:
    """The samples of a job that has run for 25 minutes, and reports its step and loss."""
    points = 150

    def series(scale: float) -> Json:
        values = [float(f"{scale * random.uniform(0.5, 1):.7g}") for _ in range(points)]
        return {"points": values, "last": values[-1], "mean": scale * 0.75, "peak": scale}

    scales = {"gpu_utilization": 1, "gpu_memory_bytes": 8e10, "gpu_power_watts": 700, "cpu_cores": 8, "memory_bytes": 6e10}
    loss = series(3)
    loss["reports"] = {"after_ms": [10_000 * n for n in range(points)], "steps": [*range(points)], "values": loss["points"]}
    resources = {name: series(scale) for name, scale in scales.items()}
    metrics = {"step": series(1_200), "loss": loss}
    samples = {"started_at_ms": wall_ms(), "step_ms": 10_000, "resources": resources, "metrics": metrics, "idle_ms": [0]}
    return json.dumps(samples, separators=(",", ":"))


def quoted(what: object) -> tuple[bytes, bytes]:
    """A message's content as JSON, and as it stands inside the string of a sealed message."""
    text = json.dumps(what, separators=(",", ":"))
    return text.encode(), json.dumps(text)[1:-1].encode()


ASK, BEGIN, SAMPLES = quoted("ask"), quoted("begin"), quoted({"samples": samples_text()})


@dataclass
class World:
    """What all imitations share."""

    version: str
    # The latest rank of each job that has started and not ended.
    running: dict[str, "Rank"] = field(default_factory=dict)
    starts: int = 0
    pauses: int = 0
    # The samples and log lines that the peer has confirmed.
    samples: int = 0
    lines: int = 0
    # Starts while an earlier attempt of the job still ran, and anything else that must not happen.
    faults: list[str] = field(default_factory=list)
    tasks: set[asyncio.Task[None]] = field(default_factory=set)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self.finished)
        return task

    def finished(self, task: asyncio.Task[None]) -> None:
        self.tasks.discard(task)
        if not task.cancelled() and task.exception():
            self.faults.append(repr(task.exception()))


class Line(asyncio.Protocol):
    """A supervisor's connection."""

    def __init__(self, woken: asyncio.Event) -> None:
        self.woken = woken
        self.buffer = b""
        self.answer: asyncio.Future[bytes | None] | None = None

    def settle(self, line: bytes | None) -> None:
        if self.answer and not self.answer.done():
            self.answer.set_result(line)

    def data_received(self, data: bytes) -> None:
        *lines, self.buffer = (self.buffer + data).split(b"\n")
        for line in lines:
            if line != b"{}":
                self.settle(line)
            else:
                self.woken.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.settle(None)


class Rank:
    """The supervisor of one rank."""

    def __init__(self, machine: "Machine", order: Json) -> None:
        self.machine, self.world, self.id = machine, machine.world, order["id"]
        self.job = self.id[0]["job"]
        self.secret = bytes.fromhex(order["secret"])
        question = {"key": self.id[0], "part": "", "guard": machine.instance, "takes_visits": True, "pause_obstacle": None}
        head = json.dumps(question)[:-1] + ',"what":'
        self.head = head.encode(), json.dumps(head)[1:-1].encode()
        self.quiet_until = 0.0
        self.sampler: socket.socket | None = None
        self.woken = asyncio.Event()
        self.line: tuple[asyncio.Transport, Line] | None = None
        self.report: Json = {"guard": machine.instance, "is_certain": False, "has_sent_logs": False, "has_sent_files": False}
        self.outcome: Json | None = None
        self.renewed_at = time.monotonic()
        self.logged = 0
        self.task: asyncio.Task[None] | None = None

    def is_paused(self) -> bool:
        return time.monotonic() > self.renewed_at + 0.9 * GRACE

    def end(self, outcome: Json) -> None:
        self.outcome = self.outcome or outcome
        self.woken.set()

    def sealed(self, what: tuple[bytes, bytes]) -> bytes:
        nonce = b"%032x" % random.getrandbits(128)
        plain, escaped = self.head
        mac = hmac.digest(self.secret, b'starling line 1 guard\n%b%b,"nonce":"%b"}' % (plain, what[0], nonce), "sha256")
        return b'{"body":"%b%b,\\"nonce\\":\\"%b\\"}","mac":"%b"}\n' % (escaped, what[1], nonce, mac.hex().encode())

    async def exchange(self, line: tuple[asyncio.Transport, Line], what: tuple[bytes, bytes]) -> Json | None:
        (transport, protocol), loop = line, asyncio.get_running_loop()
        protocol.answer = loop.create_future()
        transport.write(self.sealed(what))
        timer = loop.call_later(ANSWER_WITHIN, protocol.settle, None)
        sealed = await protocol.answer
        timer.cancel()
        return json.loads(json.loads(sealed.decode())["body"]) if sealed else None

    async def ask(self, what: tuple[bytes, bytes]) -> Json:
        """Returns an empty answer if none has come."""
        asked_at, was_paused = time.monotonic(), self.is_paused()
        with suppress(OSError):
            if not self.line or self.line[0].is_closing():
                connect, machine = asyncio.get_running_loop().create_connection, self.machine
                self.line = await connect(lambda: Line(self.woken), *machine.peer, local_addr=(machine.address, 0))
            if answer := not self.line[0].is_closing() and await self.exchange(self.line, what):
                if answer["age_us"] is not None:
                    self.renewed_at = max(self.renewed_at, asked_at - answer["age_us"] / 1e6)
                    self.world.pauses += was_paused and not self.is_paused() and "started_at" in self.report
                if answer["stop"]:
                    is_cancel = answer["stop"]["reason"].lower() == "cancel"
                    self.end({"kind": "cancelled"} if is_cancel else {"kind": "stopped", "value": "superseded"})
                return answer
            self.line[0].abort()
        return {}

    def send_samples(self) -> None:
        """A real supervisor also opens a connection for each. On loopback that takes no time, unless the peer is full."""
        self.drop_samples()
        self.sampler = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            self.sampler.bind((self.machine.address, 0))
            self.sampler.connect_ex(self.machine.peer)
            self.sampler.sendall(self.sealed(SAMPLES))
            asyncio.get_running_loop().add_reader(self.sampler.fileno(), self.samples_answered)
        except OSError:
            self.drop_samples()

    def samples_answered(self) -> None:
        with suppress(OSError):
            # The peer's wake-ups are empty lines of JSON, which a real sampler skips too.
            if sealed := self.sampler and self.sampler.recv(4096).replace(b"{}\n", b""):
                self.world.samples += 1
                pause = json.loads(json.loads(sealed)["body"]).get("samples_pause", 0)
                self.quiet_until = time.monotonic() + pause / 1e6
        self.drop_samples()

    def drop_samples(self) -> None:
        if self.sampler:
            asyncio.get_running_loop().remove_reader(self.sampler.fileno())
            self.sampler.close()
            self.sampler = None

    def begin(self) -> None:
        earlier = self.world.running.get(self.job)
        if earlier and not earlier.is_paused():
            self.world.faults.append(f"{self.job} runs twice")
        self.world.running[self.job] = self
        self.world.starts += 1
        self.report["started_at"] = wall_ms()

    def vanish(self) -> None:
        if self.world.running.get(self.job) is self:
            del self.world.running[self.job]
        self.drop_samples()
        if self.line:
            self.line[0].abort()

    async def run(self) -> None:
        while not self.outcome and not (await self.ask(BEGIN)).get("may"):
            await asyncio.sleep(0.2)
        if not self.outcome:
            await self.ask(ASK)
            self.begin()
            await self.ask(quoted({"started": {"at": self.report["started_at"]}}))
            self.machine.changed.set()
        loop = asyncio.get_running_loop()
        sample_at = time.monotonic() + random.uniform(0, SAMPLE_EVERY)
        while not self.outcome:
            timer = loop.call_later(1 if self.is_paused() else ASK_EVERY, self.woken.set)
            await self.woken.wait()
            timer.cancel()
            self.woken.clear()
            await self.ask(ASK)
            if time.monotonic() >= sample_at and not self.is_paused():
                sample_at = max(sample_at + SAMPLE_EVERY, time.monotonic())
                if time.monotonic() >= self.quiet_until:
                    self.send_samples()
                self.machine.log(self)
        ended = {"outcome": self.outcome, "started_at": self.report.get("started_at"), "at": wall_ms()}
        await self.ask(quoted({"ended": ended}))
        self.vanish()
        self.report |= {"ended": ended, "is_certain": True, "has_sent_logs": True, "has_sent_files": True}
        self.machine.changed.set()


class Machine:
    """An agent. Each has an address of its own on loopback."""

    def __init__(self, world: World, number: int, join: str) -> None:
        self.world, self.number = world, number
        self.token, _, peer = join.partition("@")
        self.peer = ("127.0.0.1", int(peer.rpartition(":")[2]))
        self.address = f"127.1.{number // 250}.{number % 250 + 1}"
        self.instance = os.urandom(16).hex()
        self.ranks: dict[str, Rank] = {}
        self.changed = asyncio.Event()
        self.writer: asyncio.StreamWriter | None = None
        self.task = world.spawn(self.run())

    def send(self, message: object) -> None:
        if self.writer and not self.writer.is_closing():
            body = json.dumps(message).encode()
            self.writer.write(len(body).to_bytes(4, "big") + body)

    def log(self, rank: Rank) -> None:
        chunk = {"id": rank.id, "stream": 0, "offset": rank.logged, "is_oldest": False, "times": [[rank.logged, wall_ms()]]}
        self.send({"log": chunk | {"base64": base64.b64encode(LOG_LINE).decode()}})

    def report(self, counters: Json | None) -> None:
        capacity = {"name": "node", "count": 1, "gpu_model": "H100", "gpus": GPUS, "gpu_memory": 80 << 30}
        capacity |= {"cpus": 96_000, "memory": 1 << 40, "declared": True}
        hardware = {"capacity": capacity, "topology": {"rows": []}, "versions": {}, "datasets": []}
        report = {
            "hardware": hardware | {"rack": f"rack-{self.number // RACK}"},
            "disk": {"room": 1 << 42, "trees": [], "crowded": {}, "overruns": []},
            "ranks": [[rank.id, rank.report] for rank in self.ranks.values()],
            "is_sending": any(not rank.report["has_sent_files"] for rank in self.ranks.values()),
            "counters": counters,
        }
        nothing: Json = {"withheld_gpus": [], "failed_gpus": {}, "warnings": [], "prefetches": {}, "unsynced_answers": {}}
        self.send({"report": report | nothing | {"is_disk_full": False, "is_leaving": False}})

    def want(self, ranks: list[Any]) -> None:
        phases = {json.dumps(rank): phase for rank, phase in ranks}
        for name, rank in list(self.ranks.items()):
            phase = phases.get(name)
            if phase == "starting" and not rank.task:
                rank.task = self.world.spawn(rank.run())
            elif phase in (None, "given_up") and rank.task and not rank.task.done():
                rank.end({"kind": "stopped", "value": "superseded"})
            elif phase is None:
                del self.ranks[name]
                self.changed.set()

    def hear(self, message: Json) -> None:
        if "run" in message:
            self.ranks.setdefault(json.dumps(message["run"]["id"]), Rank(self, message["run"]))
        elif "wanted" in message:
            self.want(message["wanted"]["ranks"])
        elif "stored" in message and (rank := self.ranks.get(json.dumps(message["stored"]["id"]))):
            rank.logged = message["stored"]["offset"]
            self.world.lines += 1
        elif "refused" in message and message["refused"]["is_final"]:
            raise RuntimeError(message["refused"]["why"])

    async def speak(self) -> None:
        loop = asyncio.get_running_loop()
        pings = 0
        while True:
            disks = {"nvme0n1": {"reads": pings, "writes": pings}}
            if pings % 2 == 0:
                self.report({"nvlink": {}, "rdma": {}, "disks": disks})
            self.send("ping")
            pings += 1
            until = time.monotonic() + PING_EVERY
            timer = loop.call_later(PING_EVERY, self.changed.set)
            while await self.changed.wait() and time.monotonic() < until:
                self.changed.clear()
                self.report(None)
            timer.cancel()
            self.changed.clear()
            if any(rank.outcome for rank in self.ranks.values()):
                self.report(None)

    async def converse(self) -> None:
        reader, writer = await asyncio.open_connection(*self.peer, ssl=TLS, local_addr=(self.address, 0))
        self.writer, speaker = writer, None
        try:
            credential = hashlib.sha256(self.instance.encode()).hexdigest()
            hello = {"protocol": 1, "version": self.world.version, "name": f"m{self.number}", "credential": credential}
            hello["architecture"] = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
            self.send(hello | {"token": self.token, "instance": self.instance, "address": self.address})
            while True:
                message = json.loads(await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big")))
                if isinstance(message, dict):
                    self.hear(message)
                    if "welcome" in message:
                        speaker = self.world.spawn(self.speak())
                        for rank in self.ranks.values():
                            rank.woken.set()
        finally:
            if speaker:
                speaker.cancel()
            writer.transport.abort()

    async def run(self) -> None:
        pause = 0.05
        while True:
            began = time.monotonic()
            with suppress(*BROKEN):
                await self.converse()
            pause = 0.1 if time.monotonic() - began > 10 else min(2 * pause, 2)
            await asyncio.sleep(pause)

    def lose_power(self) -> None:
        self.task.cancel()
        for rank in self.ranks.values():
            if rank.task:
                rank.task.cancel()
            rank.vanish()


# The benchmark has started the peer itself, on loopback, so the certificate needs no check.
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TLS.check_hostname = False
TLS.verify_mode = ssl.CERT_NONE
TLS.set_alpn_protocols(["starling-agent"])
