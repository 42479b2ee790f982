"""A sweep is one job array, with a job for each trial."""

from __future__ import annotations

import itertools
import json
import math
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Union

from ._command import CommandLine, Document, HasId, IncompleteResult, Option, StarlingError, TrialWarning, Value, flags
from ._job import Job, command_words, submit
from ._script import SCRIPT_BYTES_MAX, Axes, needs_script, scripts

Parameters = Union[Mapping[str, Iterable[Any]], Iterable[Mapping[str, Any]]]

# The limit of `sweep` in docs/reference/spec.md.
TRIALS_MAX = 10_000
PAGE_JOBS = 500
TRIALS_NAMED = 10
# The errors after which no job exists, and a script may still be accepted.
REFUSALS = {"usage", "invalid_spec", "refused", "key_reused"}


@dataclass(frozen=True)
class Trial(HasId):
    """One job of a sweep. Its `state` is "absent" if it has not been created, or was deleted."""

    parameters: dict[str, Any]
    job: Job
    state: str
    metrics: dict[str, float]
    # Why the metrics could not be read.
    error: StarlingError | None

    def __post_init__(self) -> None:
        object.__setattr__(self, "id", self.job.id)


class Sweep(Job):
    """An array whose jobs are trials. Its `get` puts the outputs of the job with index `i` in the folder `i`."""

    def __init__(self, command: CommandLine, id: str, parameters: list[dict[str, Any]] | None = None) -> None:
        super().__init__(command, id)
        if parameters is not None:
            self._planned = dict(enumerate(parameters))

    @cached_property
    def _planned(self) -> dict[int, dict[str, Any]]:
        """The parameters by index. They are empty if the array's record does not have them."""
        array = self.status().document
        rows = _stored_trials(array.get("options", {}).get("sweep", {"grid": []}))
        return {index: rows[index] if rows[0] else {} for index in _indices(array["array"]["indices"])}

    @cached_property
    def parameters(self) -> list[dict[str, Any]]:
        """Each trial's parameters, by rising index. In a sweep that was found and not submitted, values are texts."""
        if all(self._planned.values()):
            return list(self._planned.values())
        return [trial.parameters for trial in self.trials()]

    def trials(self) -> list[Trial]:
        """Every trial with its last reported metrics, in the order of `parameters`."""
        listed, trials = self._list(), []
        # By cluster, so that one that is down costs one timeout.
        errors: dict[str | None, StarlingError] = {}
        for index, planned in self._planned.items():
            entry = listed.get(index, {"id": f"{self.id}.{index}", "state": "absent"})
            while entry.get("resumed_as"):
                entry = Job(self._command, entry["resumed_as"]).status().document
            # A trial may have been run again with another value.
            texts = entry.get("parameters", {})
            changed = {name: texts[name] for name in planned if name in texts and texts[name] != str(planned[name])}
            parameters = {**planned, **changed} or texts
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
        known: set[str] = set()
        for index, trial in zip(self._planned, self.trials()):
            known.update(trial.metrics)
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
            if known and metric not in known:
                message += f"; the trials have reported {', '.join(sorted(known))}"
            raise StarlingError("not_found", message, f"see `starling jobs --array {self.id}`")
        if left_out:
            named = ", ".join(left_out[:TRIALS_NAMED]) + (", ..." if len(left_out) > TRIALS_NAMED else "")
            message = f"the comparison leaves out {len(left_out)} of {len(self._planned)} trials: {named}"
            warnings.warn(f"{message}; see `starling jobs --array {self.id}`", TrialWarning, stacklevel=2)
        return (max if highest else min)(trials, key=lambda trial: trial.metrics[metric])

    def _successor(self, id: str) -> Sweep:
        sweep = Sweep(self._command, id)
        sweep._planned = self._planned
        return sweep

    def _list(self) -> dict[int, Document]:
        listed: dict[int, Document] = {}
        cursor, silent = None, set()
        while True:
            page, _ = self._command.ask("jobs", *flags(array=self.id, limit=PAGE_JOBS, before=cursor))
            listed.update((job["array_of"]["index"], job) for job in page["jobs"])
            silent.update(page["unanswered"])
            if not (cursor := page.get("next")):
                break
        if silent and len(listed) < len(self._planned):
            message = f"trials may be missing, because these peers did not answer: {', '.join(sorted(silent))}"
            raise IncompleteResult("incomplete_result", message, "`starling cluster list` shows which peers are down")
        return listed


def _indices(text: str) -> list[int]:
    """Reads an array's indices as a peer writes them, such as `0-3,8-12:2%1000`."""
    indices: list[int] = []
    for part in text.partition("%")[0].split(","):
        ends, _, step = part.partition(":")
        first, _, last = ends.partition("-")
        indices += range(int(first), int(last or first) + 1, int(step or 1))
    return sorted(indices)


def _stored_trials(sweep: Document) -> list[dict[str, Any]]:
    """The trials of a sweep as a job's options have it."""
    if "trials" in sweep:
        return [dict(zip(sweep["trials"]["names"], row)) for row in sweep["trials"]["rows"]]
    grid = {
        name: axis["values"] if "values" in axis else map(str, range(axis["range"][0], axis["range"][1] + 1))
        for name, axis in sweep["grid"]
    }
    return _trials(_axes(grid))


def _axes(parameters: Parameters) -> Axes:
    if not isinstance(parameters, Mapping):
        return [[dict(row) for row in itertools.islice(parameters, TRIALS_MAX + 1)]]
    axes = []
    for name, values in parameters.items():
        if isinstance(values, str) or not isinstance(values, Iterable):
            raise StarlingError("usage", f"{name} needs a list of values", f"write [{values!r}]")
        axes.append([{name: value} for value in itertools.islice(values, TRIALS_MAX + 1)])
    return axes


def _trials(axes: Axes) -> list[dict[str, Any]]:
    return [{name: value for row in rows for name, value in row.items()} for rows in itertools.product(*axes)]


def _key(axes: Axes, is_grid: bool) -> str:
    """The value of a job file's `sweep`, as JSON."""
    if not is_grid:
        return json.dumps([{name: str(value) for name, value in row.items()} for row in axes[0]])
    grid: Document = {}
    for axis in axes:
        (name, first), *_ = axis[0].items()
        values = [str(row[name]) for row in axis]
        is_range = type(first) is int and values == [str(first + step) for step in range(len(axis))]
        grid[name] = f"{first}..{values[-1]}" if is_range else values
    return json.dumps(grid)


def submit_sweep(
    command_line: CommandLine,
    command: Sequence[Value],
    parameters: Parameters,
    at_once: int | None,
    options: Mapping[str, Option],
) -> Sweep:
    """Submits the key `sweep`, or else a script that does the same."""
    if isinstance(command, str):
        raise StarlingError("usage", "a sweep's command is a list", 'write ["python", "train.py", "--lr={lr}"]')
    axes = _axes(parameters)
    if not 1 <= math.prod(map(len, axes)) <= TRIALS_MAX or not any(axis[0] for axis in axes):
        raise StarlingError("usage", f"a sweep needs a parameter, and 1 to {TRIALS_MAX} trials", "change the values")
    trials = _trials(axes)
    if any(trial.keys() != trials[0].keys() for trial in trials):
        raise StarlingError("usage", "the trials have different parameters", "give every trial the same names")
    words, key = command_words(command), _key(axes, isinstance(parameters, Mapping))
    limit = None if at_once is None else f"%{at_once}"

    def run(words: list[str], **more: Option) -> Sweep:
        return Sweep(command_line, submit(command_line, "run", {"name": "sweep", **options, **more}, words), trials)

    markers = ["{" + name + "}" for name in trials[0]]
    in_options = [marker for marker in markers if any(marker in flag for flag in flags(**options))]
    is_only_in_options = any(marker not in " ".join(words) for marker in in_options)
    # Earlier releases took a command that has every parameter, and left the braces in its options as they were.
    keeps_braces = bool(in_options) and not is_only_in_options
    if len(key) <= SCRIPT_BYTES_MAX and not needs_script(words, axes) and not keeps_braces:
        try:
            return run(words, sweep=key, array=limit)
        except StarlingError as error:
            # A script can fill only the command.
            if error.code not in REFUSALS or is_only_in_options:
                raise
    named, nameless = scripts(words, axes)
    array = f"0-{len(trials) - 1}{limit or ''}"
    try:
        sweep = run(command_words(named), array=array)
    except StarlingError as error:
        if error.code != "key_reused":
            raise
        # An earlier release of this package may have submitted the same sweep, without the names.
        sweep = run(command_words(nameless), array=array)
    if in_options:
        message = f"the sweep was submitted as a script, so {in_options[0]} is replaced only in its command"
        warnings.warn(message, stacklevel=3)
    return sweep
