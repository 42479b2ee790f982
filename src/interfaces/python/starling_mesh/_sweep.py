"""A sweep is one job array, whose command picks its parameters by its index."""

from __future__ import annotations

import itertools
import json
import math
import re
import shlex
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Union

from ._command import CommandLine, Document, IncompleteResult, StarlingError, TrialWarning, Value, flags
from ._job import Job

Parameters = Union[Mapping[str, Iterable[Any]], Iterable[Mapping[str, Any]]]

# The limits of `array` and `run` in docs/reference/spec.md.
TRIALS_MAX = 10_000
SCRIPT_BYTES_MAX = 32_000
PAGE_JOBS = 500
TRIALS_NAMED = 10


@dataclass(frozen=True)
class Trial:
    """One job of a sweep. Its `state` is "absent" if it has not been created, or was deleted."""

    parameters: dict[str, Any]
    job: Job
    state: str
    metrics: dict[str, float]
    # Why the metrics could not be read.
    error: StarlingError | None


class Sweep(Job):
    """An array whose job number `i` has `parameters[i]`, and whose `get` puts that job's outputs in the folder `i`."""

    def __init__(self, command: CommandLine, id: str, parameters: list[dict[str, Any]]) -> None:
        super().__init__(command, id)
        self.parameters = parameters

    def trials(self) -> list[Trial]:
        """Every trial with its last reported metrics, in the order of `parameters`."""
        listed, trials = self._list(), []
        # By cluster, so that one that is down costs one timeout.
        errors: dict[str | None, StarlingError] = {}
        for index, parameters in enumerate(self.parameters):
            entry = listed.get(index, {"id": f"{self.id}.{index}", "state": "absent"})
            while entry.get("resumed_as"):
                entry = Job(self._command, entry["resumed_as"]).status().document
            job = Job(self._command, entry["id"])
            ran = [attempt["cluster"] for attempt in entry.get("attempts", ()) if attempt.get("started_at_ms")]
            # The list leaves out the metrics that it could not read in time.
            unread_at = ran[-1] if ran and "metrics" not in entry else None
            if unread_at and unread_at not in errors:
                try:
                    entry["metrics"] = job.metrics()
                except StarlingError as error:
                    errors[unread_at] = error
            trials.append(Trial(parameters, job, entry["state"], entry.get("metrics", {}), errors.get(unread_at)))
        return trials

    def best(self, metric: str, *, highest: bool = False) -> Trial:
        """The trial with the lowest last value, among those that have succeeded and have not diverged.

        A `TrialWarning` names the others.
        """
        trials, left_out = [], []
        for index, trial in enumerate(self.trials()):
            if trial.state != "succeeded":
                left_out.append(f"{index} ({trial.state})")
            elif trial.error:
                raise trial.error
            elif metric in trial.metrics:
                trials.append(trial)
            else:
                left_out.append(f"{index} (no finite {metric} is known)")
        if not trials:
            message = f"no trial has succeeded with a finite value of {metric}"
            raise StarlingError("not_found", message, f"see `starling jobs --array {self.id}`")
        if left_out:
            named = ", ".join(left_out[:TRIALS_NAMED]) + (", ..." if len(left_out) > TRIALS_NAMED else "")
            message = f"the comparison leaves out {len(left_out)} of {len(self.parameters)} trials: {named}"
            warnings.warn(f"{message}; see `starling jobs --array {self.id}`", TrialWarning, stacklevel=2)
        return (max if highest else min)(trials, key=lambda trial: trial.metrics[metric])

    def _list(self) -> dict[int, Document]:
        listed: dict[int, Document] = {}
        cursor, silent = None, set()
        while True:
            page, _ = self._command.ask("jobs", *flags(array=self.id, limit=PAGE_JOBS, before=cursor))
            listed.update((job["array_of"]["index"], job) for job in page["jobs"])
            silent.update(page["unanswered"])
            if not (cursor := page.get("next")):
                break
        if silent and len(listed) < len(self.parameters):
            message = f"trials may be missing, because these peers did not answer: {', '.join(sorted(silent))}"
            raise IncompleteResult("incomplete_result", message, "`starling cluster list` shows which peers are down")
        return listed


def _axes(parameters: Parameters) -> list[list[dict[str, Any]]]:
    """A grid has an axis for each name, and a list of trials is a single axis."""
    if not isinstance(parameters, Mapping):
        return [[dict(row) for row in itertools.islice(parameters, TRIALS_MAX + 1)]]
    axes = []
    for name, values in parameters.items():
        if isinstance(values, str) or not isinstance(values, Iterable):
            raise StarlingError("usage", f"{name} needs a list of values", f"write [{values!r}]")
        axes.append([{name: value} for value in itertools.islice(values, TRIALS_MAX + 1)])
    return axes


def plan(command: Sequence[Value], parameters: Parameters) -> tuple[str, list[dict[str, Any]]]:
    """The array's shell script, and the parameters of each index. The web UI reads the script, in `job/sweep.rs`."""
    if isinstance(command, str):
        raise StarlingError("usage", "a sweep's command is a list", 'write ["python", "train.py", "--lr={lr}"]')
    axes = _axes(parameters)
    stride = math.prod(map(len, axes))
    if not 1 <= stride <= TRIALS_MAX or not any(axis[0] for axis in axes):
        raise StarlingError("usage", f"a sweep needs a parameter, and 1 to {TRIALS_MAX} trials", "change the values")
    trials = [{name: value for row in rows for name, value in row.items()} for rows in itertools.product(*axes)]
    if any(trial.keys() != trials[0].keys() for trial in trials):
        raise StarlingError("usage", "the trials have different parameters", "give every trial the same names")
    variables = {name: f"_{position}" for position, name in enumerate(trials[0])}

    lines = []
    for axis in axes:
        stride //= len(axis)
        lines.append(f"case $((STARLING_ARRAY_INDEX / {stride} % {len(axis)})) in")
        for position, row in enumerate(axis):
            values = " ".join(f"{variables[name]}={shlex.quote(str(value))}" for name, value in row.items())
            lines.append(f"{position}) {values};;")
        lines.append("esac")
    script = "\n".join([*lines, "exec " + _substitute([str(word) for word in command], variables)])
    if len(script.encode()) > SCRIPT_BYTES_MAX:
        raise StarlingError("usage", f"the sweep's values exceed {SCRIPT_BYTES_MAX} bytes", "divide the sweep")
    return script, trials


def with_names(script: str, trials: list[dict[str, Any]]) -> str:
    """Names the parameters for the web UI, if there is room."""
    named = f"# parameters: {json.dumps(list(trials[0]))}\n{script}"
    return named if len(named.encode()) <= SCRIPT_BYTES_MAX else script


def _substitute(words: list[str], variables: Mapping[str, str]) -> str:
    """Quotes a command for the shell, with a variable in place of each `{name}`. Other braces stay."""
    references = {"{" + name + "}": f'"${variable}"' for name, variable in variables.items()}
    for marker in references:
        if not any(marker in word for word in words):
            raise StarlingError("usage", f"the command does not use {marker}", "write it where its value belongs")
    markers = re.compile(f"({'|'.join(map(re.escape, references))})")
    return " ".join(
        "".join(references.get(part) or shlex.quote(part) for part in markers.split(word) if part) or "''"
        for word in words
    )
