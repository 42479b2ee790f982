"""Writes to folders in seeded, random ways, and keeps a history of every state that they have had.

  write HISTORY SEED FOLDER...   prints the ids of its two processes, and writes until it is killed
  check HISTORY FOLDER...        succeeds if the folders together are in a state of the history
  job HISTORY SEED FOLDER        checks the folder, and then writes. Its first attempt kills itself.

The processes take turns, and each step is one system call or one mapped byte, so the history misses no state.
"""

import hashlib
import mmap
import os
import random
import sys
import time
from collections.abc import Iterator
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path

# What to do, to which path, with which bytes, and at which offset.
Step = tuple[str, str, bytes, int]
State = dict[str, bytes]
FOLDER, SIZE = b"a folder", 1 << 16
# Names must make no difference, so every way of writing draws from all of them.
NAMES = ["model.pt", "train.log", "rows.csv", "state.json", "a.db", "notes.txt", "latest", "x.h5", "b.lock", "c.tmp"]


def digest(state: State) -> str:
    return hashlib.sha1(b"\0".join(name.encode() + b"\0" + state[name] for name in sorted(state))).hexdigest()


def read(folders: list[str]) -> State:
    def content(path: Path) -> bytes:
        return os.readlink(path).encode() if path.is_symlink() else FOLDER if path.is_dir() else path.read_bytes()

    paths = [(top, path) for top in folders for path in Path(top).rglob("*") if not path.name.startswith(".starling")]
    return {str(path.relative_to(top)): content(path) for top, path in paths}


def work(folder: str, orders: Connection) -> None:
    os.chdir(folder)
    files: dict[str, int] = {}
    maps: dict[str, mmap.mmap] = {}
    while True:
        what, path, data, at = orders.recv()
        if what in ("create", "open"):
            files[path] = os.open(path, os.O_RDWR | os.O_CREAT | (os.O_TRUNC if what == "create" else 0))
        elif what == "write":
            os.pwrite(files[path], data, at)
        elif what == "close":
            os.close(files.pop(path))
        elif what == "map":
            os.ftruncate(files[path], SIZE)
            maps[path] = mmap.mmap(files[path], SIZE)
        elif what == "poke":
            maps[path][at] = data[0]
        elif what == "rename":
            os.rename(path, data.decode())
        elif what == "link":
            os.symlink(data.decode(), path)
        elif what == "mkdir":
            os.makedirs(path, exist_ok=True)
        else:
            (os.rmdir if os.path.isdir(path) else os.remove)(path)
        orders.send(None)


def apply(state: State, step: Step) -> None:
    what, path, data, at = step
    old = state.get(path, b"")
    if what == "rename":
        state[data.decode()] = state.pop(path)
    elif what == "remove":
        del state[path]
    else:
        changed = {"create": b"", "mkdir": FOLDER, "link": data, "map": old.ljust(SIZE, b"\0")}
        state[path] = changed.get(what, old[:at] + data + old[at + len(data) :])


def program(seed: str, top: str, state: State) -> Iterator[Step]:
    rng = random.Random(seed + top)
    ways = ["overwrite", "rename", "append", "map", "patch", "link", "save"]
    paths = dict(zip(ways, (f"{top}/{name}" for name in rng.sample(NAMES, len(ways))), strict=True))
    ways = rng.sample(ways, rng.randint(2, 5))

    def line() -> bytes:
        return b"%015x\n" % rng.getrandbits(60)

    def put(path: str, *parts: bytes) -> Iterator[Step]:
        yield "create", path, b"", 0
        for part in parts:
            yield "write", path, part, len(state[path])
        yield "close", path, b"", 0

    yield "mkdir", top, b"", 0
    for way in sorted({"append", "map", "patch"} & set(ways)):
        yield "open", paths[way], b"", 0
    if "map" in ways:
        yield "map", paths["map"], b"", 0
    while True:
        way = rng.choice(ways)
        path, aside = paths[way], f"{top}/aside"
        if aside in state:
            yield "remove", aside, b"", 0
        if way == "overwrite":
            yield from put(path, line(), line())
        elif way in ("rename", "link"):
            yield from put(aside, line()) if way == "rename" else [("link", aside, line()[:8], 0)]
            yield "rename", aside, path.encode(), 0
        elif way == "map":
            yield "poke", path, rng.randbytes(1), rng.randrange(SIZE)
        elif way == "save":
            saves = sorted(name for name in state if name.startswith(f"{top}/step-") and state[name] == FOLDER)
            new = f"{top}/step-{int(saves[-1][-6:]) + 1 if saves else 0:06}"
            yield "mkdir", new, b"", 0
            for name in "model.pt", "optimizer.pt":
                yield from put(f"{new}/{name}", b"PK\3\4" + line(), b"PK\5\6" + bytes(18))
            yield from put(path, new.encode())
            for name in sorted((name for name in state if name.startswith(tuple(saves[:-1]))), reverse=True):
                yield "remove", name, b"", 0
        else:
            yield "write", path, line(), len(state[path])
            if way == "patch":
                yield "write", path, line(), 0


def write(history: str, seed: str, folders: list[str], steps: int) -> None:
    state, rng, workers = read(folders), random.Random(seed), []
    for index in range(2):
        ours, theirs = Pipe()
        if not (pid := os.fork()):
            ours.close()
            try:
                work(folders[index % len(folders)], theirs)
            except (EOFError, ConnectionError):
                os._exit(0)
        theirs.close()
        workers.append((pid, ours, program(seed, f"worker-{'ab'[index]}", state)))
    print("writing with", *(pid for pid, _, _ in workers), flush=True)
    log, until, save = os.open(history, os.O_WRONLY | os.O_APPEND | os.O_CREAT), time.monotonic() + 200, ""
    _, orders, source = workers[0]
    while (steps := steps - 1) and time.monotonic() < until:
        if rng.random() < 0.15:
            _, orders, source = rng.choice(workers)
            time.sleep(rng.choice([0, 0, 0.005, 0.03]))
        what, path, _, at = step = next(source)
        # The allowed cut: the newest save, as long as all else has only been appended to.
        if what == "mkdir":
            save = path
        elif not (path.startswith(save) or what == "close" or (what == "write" and at == len(state[path]))):
            save = ""
        apply(state, step)
        cut = [{name: data for name, data in state.items() if not name.startswith(save)}] if "step" in save else []
        os.write(log, "".join(digest(one) + "\n" for one in [state, *cut]).encode())
        orders.send(step)
        orders.recv()
    os.kill(os.getpid(), 9)


def is_known(history: str, folders: list[str]) -> bool:
    return digest(read(folders)) in Path(history).read_text()


if __name__ == "__main__":
    mode, history, *rest = sys.argv[1:]
    if mode == "check":
        sys.exit(0 if is_known(history, rest) else 3)
    attempt = os.environ["STARLING_EPOCH"] if mode == "job" else ""
    if attempt not in ("", "1"):
        print(f"attempt {attempt} found", "a real state" if is_known(history, rest[1:]) else sorted(read(rest[1:])))
    write(history, rest[0], rest[1:], random.Random(rest[0]).randint(50, 300) if attempt == "1" else -1)
