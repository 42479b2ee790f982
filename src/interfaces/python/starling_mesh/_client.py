"""Submits and finds jobs."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from typing import Any

from ._command import CommandLine, Option, PathName, StarlingError, Value, find_binary
from ._job import Job, command_words, submit
from ._sweep import Parameters, Sweep, plan, with_names


class Client:
    """Reaches a mesh as the command line does: by default through the peer on this machine, or the current login.

    Progress and warnings go to `sys.stderr`, unless it is `quiet`. Threads may share a client.
    """

    def __init__(
        self,
        *,
        context: str | None = None,
        peer: str | None = None,
        token: str | None = None,
        ca: PathName | None = None,
        state: PathName | None = None,
        binary: PathName | None = None,
        quiet: bool = False,
    ) -> None:
        paths = {name: os.path.abspath(path) for name, path in (("CA", ca), ("STATE", state)) if path is not None}
        given = {"CONTEXT": context, "PEER": peer, "TOKEN": token, **paths}
        variables = {f"STARLING_{name}": value for name, value in given.items() if value is not None}
        self._command = CommandLine(os.fspath(binary or find_binary()), variables, quiet)

    def run(self, command: str | Sequence[Value], **options: Option) -> Job:
        """Submits a shell script, or a program with its arguments. The keywords are the flags of `starling run`.

        The current folder is uploaded if the command names a file in it. `workdir` names a folder to upload.
        """
        return Job(self._command, submit(self._command, "run", options, command_words(command)))

    def submit(self, job: PathName | Mapping[str, Any], **options: Option) -> Job:
        """Submits any file that `starling submit` reads, or a job file's keys as a mapping."""
        file, text = ("-", json.dumps(dict(job), default=os.fspath)) if isinstance(job, Mapping) else (job, "")
        return Job(self._command, submit(self._command, "submit", options, [os.fspath(file)], text))

    def sweep(
        self, command: Sequence[Value], parameters: Parameters, *, at_once: int | None = None, **options: Option
    ) -> Sweep:
        """Runs the command once for each trial, with `{name}` replaced by that parameter's value.

        `parameters` is a grid such as `{"lr": [0.1, 0.01], "seed": range(3)}`, or a list with a mapping for each trial.
        """
        if "array" in options:
            raise StarlingError("usage", "a sweep sets `array` itself", "limit its jobs with `at_once`")
        script, trials = plan(command, parameters)
        array = f"0-{len(trials) - 1}" + ("" if at_once is None else f"%{at_once}")
        options = {"name": "sweep", **options, "array": array}
        try:
            job = self.run(with_names(script, trials), **options)
        except StarlingError as error:
            if error.code != "key_reused":
                raise
            # An earlier release of this package may have submitted the same sweep, without the names.
            job = self.run(script, **options)
        return Sweep(self._command, job.id, trials)

    def job(self, id: str) -> Job:
        """Finds a job by its id, the start of its id, or its name.

        A name means your own job. If you have none of that name, it means a colleague's, with a `JobOwnerWarning`.
        """
        doubts: list[str] = []
        job = Job(self._command, self._command.ask("job", "--", id, doubts=doubts)[0]["id"])
        job._doubt = "".join(doubts)
        return job
