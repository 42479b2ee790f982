"""Submits and finds jobs."""

from __future__ import annotations

import json
import os
import warnings
from collections.abc import Mapping, Sequence
from typing import Any

from ._command import (
    CommandLine,
    Document,
    IncompleteResult,
    Option,
    PathName,
    StarlingError,
    Value,
    find_binary,
    flags,
    with_ids,
)
from ._job import Job, _status, command_words, submit
from ._sweep import PAGE_JOBS, TRIALS_MAX, Parameters, Sweep, submit_sweep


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
        id = submit(self._command, "run", options, command_words(command))
        return (Sweep if options.get("sweep") else Job)(self._command, id)

    def submit(self, job: PathName | Mapping[str, Any], **options: Option) -> Job:
        """Submits any file that `starling submit` reads, or a job file's keys as a mapping."""
        file, text = ("-", json.dumps(with_ids(job), default=os.fspath)) if isinstance(job, Mapping) else (job, "")
        id = submit(self._command, "submit", options, [os.fspath(file)], text)
        is_sweep = options.get("sweep") or isinstance(job, Mapping) and "sweep" in job
        return (Sweep if is_sweep else Job)(self._command, id)

    def sweep(
        self, command: Sequence[Value], parameters: Parameters, *, at_once: int | None = None, **options: Option
    ) -> Sweep:
        """Runs the command once for each trial, with `{name}` replaced by that parameter's value.

        `parameters` is a grid such as `{"lr": [0.1, 0.01], "seed": range(3)}`, or a list with a mapping for each trial.
        """
        if "array" in options:
            raise StarlingError("usage", "a sweep sets `array` itself", "limit its jobs with `at_once`")
        return submit_sweep(self._command, command, parameters, at_once, options)

    def job(self, id: str | Job) -> Job:
        """Finds a job by its id, the start of its id, or its name. A sweep, or any other array, is a `Sweep`.

        A name means your own job. If you have none of that name, it means a colleague's, with a `JobOwnerWarning`.
        """
        doubts: list[str] = []
        job = self._found(self._command.ask("job", "--", with_ids(id), doubts=doubts)[0])
        job._doubt = "".join(doubts)
        return job

    def jobs(self, *, limit: int | None = None, **filters: Option) -> list[Job]:
        """Lists jobs, newest first or by `sort`. The keywords are the flags of `starling jobs`, such as `mine=True`.

        Each job has its state of that moment as `listed`. If a peer does not answer, there is a warning, or with
        `complete=True` an `IncompleteResult`.
        """
        if "at" in filters:
            raise StarlingError("usage", "at is not a keyword here", "`cluster` lists the jobs of one cluster")
        # As a flag, `state` would name a peer's folder.
        if "state" in filters:
            filters["states"] = filters.pop("state")
        for name in ("states", "name"):
            if isinstance(values := filters.get(name), (list, tuple)):
                filters[name] = ",".join(values)
        entries: list[Document] = []
        silent: set[str] = set()
        while limit is None or len(entries) < limit:
            size = TRIALS_MAX if filters.get("sort") else PAGE_JOBS
            size = size if limit is None else min(size, limit - len(entries))
            page, _ = self._command.ask("jobs", *flags(limit=size, **filters))
            entries += page["jobs"]
            silent.update(page["unanswered"])
            filters["before"] = page.get("next")
            if not filters["before"]:
                break
        if silent:
            message = f"jobs may be missing, because these peers did not answer: {', '.join(sorted(silent))}"
            if filters.get("complete"):
                raise IncompleteResult("incomplete_result", message, "`starling cluster list` shows which are down")
            warnings.warn(message, stacklevel=2)
        jobs = [self._found(entry) for entry in entries]
        for job, entry in zip(jobs, entries):
            job.listed = _status(entry)
        return jobs

    def _found(self, document: Document) -> Job:
        return (Sweep if document.get("array") else Job)(self._command, document["id"])
