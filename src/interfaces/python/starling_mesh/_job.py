"""A submitted job."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ._command import (
    PARTIAL,
    CommandLine,
    Document,
    HasId,
    IncompleteResult,
    JobFailed,
    Option,
    PathName,
    StarlingError,
    Value,
    WaitTimeout,
    duration,
    error_from,
    flags,
    with_ids,
)

# `starling job` gives a cluster two seconds to send its samples, which a busy one can miss.
SAMPLE_REQUESTS_MAX = 10


@dataclass(frozen=True)
class Status:
    """A job at one moment. `document` has everything that `starling job --json` prints."""

    id: str
    state: str
    done: bool
    reason: str
    document: Document = field(repr=False)

    @property
    def name(self) -> str:
        """The job's name."""
        return str(self.document["name"])

    @property
    def cause(self) -> str | None:
        """The stable code of why the job waits, is paused or has not succeeded. Older peers give none."""
        cause = self.document.get("cause")
        return str(cause["code"]) if cause else None


def _status(job: Document) -> Status:
    return Status(job["id"], job["state"], job["done"], job["reason"], job)


def _columns(reports: Document) -> dict[str, list[float | None]]:
    """Aligns the metrics' reports: by step if the steps of each only rise, and otherwise by time."""
    all_steps = [one["steps"] for one in reports.values()]
    by_step = all(None not in steps and steps == sorted(set(steps)) for steps in all_steps)
    rows: dict[tuple[int, int], dict[str, float]] = {}
    for name, one in reports.items():
        # Several reports may come in one millisecond.
        seen: Counter[int] = Counter()
        for at_ms, step, value in zip(one["at_ms"], one["steps"], one["values"]):
            position = step if by_step else at_ms
            row = rows.setdefault((position, seen[position]), {})
            seen[position] += 1
            row[name] = value
            if step is not None:
                row["step"] = step
    names = sorted({name for row in rows.values() for name in row})
    return {name: _without_gaps([rows[key].get(name) for key in sorted(rows)]) for name in names}


def _without_gaps(column: list[float | None]) -> list[float | None]:
    """Repeats each value up to the next one, because thinning keeps other reports of each metric."""
    last = max(row for row, value in enumerate(column) if value is not None)
    for row in range(1, last):
        if column[row] is None:
            column[row] = column[row - 1]
    return column


def command_words(command: str | Sequence[Value]) -> list[str]:
    """A shell script, or a program with its arguments."""
    return ["/bin/sh", "-c", command] if isinstance(command, str) else [str(with_ids(word)) for word in command]


def submit(
    command: CommandLine, verb: str, options: Mapping[str, Option], words: Sequence[str], stdin: str = ""
) -> str:
    """Runs a command that creates a job, and returns the job's id."""
    for name in ("wait", "follow", "dry_run"):
        if options.get(name):
            hint = "use the job's wait() or logs(follow=True), and the command line for a dry run"
            raise StarlingError("usage", f"{name} is not a keyword here", hint)
    document, _ = command.ask(verb, *flags(**options), "--", *words, stdin=stdin)
    if refused := document.get("refused"):
        message = f"{len(refused)} of the failed jobs of array {document['id']} could not be replaced"
        details = [f"{job['index']}: {job['message']}" for job in refused]
        raise IncompleteResult("incomplete_result", message, "the others were submitted", details, document)
    return str(document["id"])


class Job(HasId):
    """A job or an array, as a `Client` returns it. The job outlives this object and this program."""

    # Why the name by which it was found may have meant another job.
    _doubt = ""
    # Its state when `Client.jobs` listed it.
    listed: Status | None = None

    def __init__(self, command: CommandLine, id: str) -> None:
        self._command, self.id = command, id

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.id!r})"

    def status(self) -> Status:
        """Reads the job's current state."""
        return _status(self._command.ask("job", "--", self.id)[0])

    def wait(self, timeout: float | str | None = None, *, check: bool = True) -> Status:
        """Waits until the job has ended and its outputs are stored, or raises `WaitTimeout`.

        `timeout` is in seconds, or a text such as "2h". With `check`, it raises `JobFailed` or `IncompleteResult`.
        """
        document, code = self._command.ask("wait", *flags(timeout=duration(timeout)), "--", self.id)
        if document["waiting"]:
            raise WaitTimeout("timeout", f"still waiting for job {self.id}", f"see `starling why {self.id}`")
        job = _status(document["jobs"][0])
        if check and job.state != "succeeded":
            message, hint = f"job {job.id} {job.state}: {job.reason}", f"see `starling logs {job.id}`"
            if cause := job.document.get("cause"):
                message, hint = f"job {job.id} {job.state}: {cause['text']}", cause["remedy"]
            raise JobFailed(f"job_{job.state}", message, hint, document=job.document)
        if check and code:
            message = f"the result of job {job.id} is incomplete or was not exported: {job.reason}"
            raise IncompleteResult("incomplete_result", message, f"see `starling job show {job.id}`", document=job.document)
        return job

    def logs(self, *, follow: bool = False, **options: Option) -> Iterator[str]:
        """Yields the log's lines. With `follow`, it goes on until the job has ended, also across moves."""
        try:
            yield from self._command.lines("logs", *flags(follow=follow, **options), "--", self.id)
        except StarlingError as error:
            if error.code == "outcome_unknown":
                # Only text is streamed, and only JSON has the error's code.
                self._command.ask("logs", *flags(**{**options, "tail": 1}), "--", self.id)
            raise

    def metrics(self) -> dict[str, float]:
        """The last value of each metric that any attempt has reported, unless that is NaN or infinite."""
        series = (self._usage().get("samples") or {}).get("metrics", {})
        return {name: float(one["last"]) for name, one in series.items() if one["points"][-1:] != [None]}

    def history(self) -> dict[str, list[float | None]]:
        """Each metric's values as they were reported, over all attempts and the jobs that this one continues.

        The lists are the columns of one table, in which a value stands until its metric's next report. A metric has
        None before its first report and after its last. Long curves are thinned.
        """
        usage = self._usage()
        if reports := usage.get("history"):
            return _columns(reports)
        # An older peer has only the means over equal intervals, and so has a job that reports nothing but its step.
        return {name: one["points"] for name, one in (usage.get("samples") or {}).get("metrics", {}).items()}

    def _usage(self) -> Document:
        for _ in range(SAMPLE_REQUESTS_MAX):
            job = self.status().document
            if "usage_error" not in job:
                return dict(job.get("usage", {}))
            if job["usage_error"]["code"] != "timeout":
                break
        raise error_from(job["usage_error"])

    def get(self, folder: PathName | None = None, **options: Option) -> Path:
        """Downloads the outputs, and returns their folder. After `IncompleteResult`, it holds the part that exists."""
        named = [] if folder is None else [os.fspath(folder)]
        document, code = self._command.ask("get", *flags(**options), "--", self.id, *named)
        if code:
            parts = document.get("jobs", [document])
            notes = [note for part in parts if (note := part.get("note") or part.get("error", {}).get("message"))]
            message = f"{document['folder']} has {'only a part' if code == PARTIAL else 'none'} of the outputs"
            raise IncompleteResult("incomplete_result", message, f"see `starling job show {self.id}`", notes, document)
        return Path(document["folder"]).absolute()

    def _id_to_change(self) -> str:
        if self._doubt:
            raise StarlingError("timeout", self._doubt, "nothing was changed; find the job again, or by its id")
        return self.id

    def cancel(self) -> None:
        """Asks the job to stop. It does nothing to one that has ended."""
        self._command.ask("cancel", "--", self._id_to_change())

    def resume(self, command: str | Sequence[Value] = (), *, fork: bool | str = False, **options: Option) -> Job:
        """Continues an ended job from its checkpoint or outputs, and returns the new job.

        It takes a command and keywords as `Client.run` does. What is left out stays as it was. With `fork`, which may
        name a checkpoint such as "1.3", this job stays as it is and may still run. An array continues its failed jobs.
        """
        id = self._id_to_change() + (f"@{fork}" if isinstance(fork, str) else "")
        words = [id, *command_words(command)]
        return self._successor(submit(self._command, "resume", {**options, "fork": fork not in (False, None)}, words))

    def rerun(self, command: str | Sequence[Value] = (), **options: Option) -> Job:
        """Runs the job again from the beginning, with the same code and inputs, and returns the new job.

        It takes a command and keywords as `resume` does. With `failed=True`, an array repeats only its failed jobs.
        """
        words = [self._id_to_change(), *command_words(command)]
        return self._successor(submit(self._command, "rerun", options, words))

    def _successor(self, id: str) -> Job:
        return Job(self._command, id)
