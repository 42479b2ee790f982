"""Runs the command line, and turns its failures into exceptions."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import warnings
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from importlib import metadata
from typing import IO, Any, Union


class HasId:
    """A job, which stands for its id in keywords, commands and job files."""

    id: str


Document = dict[str, Any]
PathName = Union[str, os.PathLike[str]]
Value = Union[PathName, int, float, HasId]
Option = Union[Value, Sequence[Value], Mapping[str, Value], None]

# The exit codes of docs/reference/cli.md.
USAGE, PARTIAL = 2, 7
# Under these keywords and keys, a job stands for its outputs.
INPUT_KEYS = {"data", "dataset", "uri", "mount"}
# A longer line is passed on in pieces.
LINE_CHARACTERS_MAX = 1 << 20
# What a command says about a colleague's job. The second group is set if the caller may have one of that name too.
OWNER_NOTICE = re.compile(r"starling: warning: (\S+ stands for somebody else's job: .*?(did not answer)?)$")


class StarlingError(Exception):
    """A failure, with a `code` for programs and a `hint` for people. `document` is the JSON behind it, if any."""

    def __init__(
        self, code: str, message: str, hint: str = "", details: Sequence[str] = (), document: Document | None = None
    ) -> None:
        # With these arguments it can be unpickled, as process pools do.
        super().__init__(code, message)
        self.code, self.message, self.hint = code, message, hint
        self.details, self.document = list(details), document or {}

    def __str__(self) -> str:
        hint = [f"hint: {self.hint}"] if self.hint else []
        return "\n".join([self.message, *(f"  {detail}" for detail in self.details), *hint])


class JobFailed(StarlingError):
    """The job failed or was cancelled."""


class IncompleteResult(StarlingError):
    """A part of the outputs, the logs or the list is missing."""


class WaitTimeout(StarlingError):
    """The time to wait has passed. The job goes on."""


class JobOwnerWarning(UserWarning):
    """A name stood for somebody else's job."""


class TrialWarning(UserWarning):
    """A comparison left out some of a sweep's trials."""


def _warn_of_owner(text: str) -> None:
    """Points at the first caller outside this package."""
    frame, level = sys._getframe(), 1
    while frame.f_back and frame.f_globals.get("__package__") == __package__:
        frame, level = frame.f_back, level + 1
    warnings.warn(text, JobOwnerWarning, stacklevel=level)


def error_from(body: Document) -> StarlingError:
    kind = IncompleteResult if body["code"] == "incomplete_result" else StarlingError
    return kind(body["code"], body["message"], body.get("hint", ""), body.get("details", ()))


def with_ids(value: Any, key: str = "") -> Any:
    """The value of a keyword or a key, with every job in it as the command line names it."""
    if isinstance(value, HasId):
        return f"job:{value.id}" if key in INPUT_KEYS else value.id
    if isinstance(value, Mapping):
        return {name: with_ids(item, key if key in ("mount", "env") else name) for name, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [with_ids(item, key) for item in value]
    return value


def flags(**options: Option) -> list[str]:
    """Spells keywords as flags. A list or a mapping repeats its flag."""
    words = []
    for name, value in with_ids(options).items():
        flag = "--" + name.replace("_", "-")
        if value is True:
            words.append(flag)
        elif isinstance(value, Mapping):
            words += [f"{flag}={key}={item}" for key, item in value.items()]
        elif isinstance(value, Sequence) and not isinstance(value, str):
            words += [f"{flag}={item}" for item in value]
        elif value is not None and value is not False:
            words.append(f"{flag}={value}")
    return words


def duration(seconds: float | str | None) -> str | None:
    return seconds if seconds is None or isinstance(seconds, str) else f"{max(1, round(seconds * 1000))}ms"


def find_binary() -> str:
    """Prefers the wheel's own binary, because a notebook's environment is often not on the PATH."""
    with suppress(metadata.PackageNotFoundError):
        for file in metadata.files("starling-mesh") or ():
            if file.name == "starling" and os.path.isfile(path := str(file.locate())):
                return os.path.abspath(path)
    return os.environ.get("STARLING_BIN") or shutil.which("starling") or "starling"


@dataclass(frozen=True)
class CommandLine:
    binary: str
    # Not flags, because every user of the machine could read a token there.
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    quiet: bool = False

    def ask(self, *words: str, stdin: str = "", doubts: list[str] | None = None) -> tuple[Document, int]:
        """Returns the document and the exit code, unless the document is an error.

        `doubts` gets the warning about a colleague's job that was found by name while a peer did not answer.
        """
        with self._start(["--json", *words], stdin) as (process, stdout, notices):
            printed, code = stdout.read(), process.wait()
        for notice in filter(None, map(OWNER_NOTICE.match, notices)):
            _warn_of_owner(notice[1])
            if notice[2] and doubts is not None:
                doubts.append(notice[1])
        try:
            document = json.loads(printed)
        except ValueError:
            raise _unexplained(code, notices) from None
        if code and "error" in document:
            raise error_from(document["error"])
        return document, code

    def lines(self, *words: str) -> Iterator[str]:
        with self._start(words, "") as (process, stdout, notices):
            while line := stdout.readline(LINE_CHARACTERS_MAX):
                yield line.removesuffix("\n")
            code = process.wait()
        if code:
            raise _unexplained(code, notices)

    @contextmanager
    def _start(self, words: Sequence[str], stdin: str) -> Iterator[tuple[subprocess.Popen[str], IO[str], deque[str]]]:
        # A file cannot block as a pipe can. A job's image may have no temporary folder, so it is made only if needed.
        with tempfile.TemporaryFile() if stdin else open(os.devnull, "r+b") as source:
            source.write(stdin.encode())
            source.seek(0)
            try:
                process = subprocess.Popen(
                    [self.binary, *words],
                    env={**os.environ, **self.variables},
                    stdin=source,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    encoding="utf-8",
                    errors="backslashreplace",
                )
            except (OSError, ValueError) as error:
                missing = isinstance(error, FileNotFoundError)
                hint = "install the wheel of starling-mesh, or put `starling` on the PATH" if missing else ""
                raise StarlingError("io", f"cannot run {self.binary}: {error}", hint) from error
        assert process.stdout
        notices: deque[str] = deque(maxlen=100)
        relay = threading.Thread(target=self._relay, args=(process.stderr, notices), daemon=True)
        try:
            relay.start()
            yield process, process.stdout, notices
        finally:
            # After Ctrl-C, or when the reader has had enough. Jobs do not depend on this process.
            process.kill()
            process.wait()
            process.stdout.close()
        relay.join()

    def _relay(self, stderr: IO[str], notices: deque[str]) -> None:
        """Passes progress and warnings to `sys.stderr`, which is what a notebook shows."""
        with stderr:
            for line in stderr:
                notices.append(line)
                if not self.quiet and not OWNER_NOTICE.match(line):
                    with suppress(OSError, ValueError):
                        print(line, end="", file=sys.stderr)


def _unexplained(code: int, notices: Sequence[str]) -> StarlingError:
    """The error of a command that printed no document."""
    message = "".join(list(notices)[-20:]).strip() or f"starling ended with status {code}"
    if code == PARTIAL:
        return IncompleteResult("incomplete_result", message)
    if code == USAGE:
        message = message.split("\n\n")[0].removeprefix("error: ")
        return StarlingError("usage", message, "keywords are the flags that `starling COMMAND --help` lists")
    return StarlingError("outcome_unknown", message, "`starling jobs` shows the state of your jobs")
