"""A sweep as a plain array, whose shell script picks its parameters by its index.

Earlier releases of this package had only this form. It stays for older peers, and for the calls that the key `sweep`
refuses or would run differently. Peers read it in `model/spec/sweep/script.rs`.
"""

from __future__ import annotations

import json
import math
import os
import re
import shlex
from collections.abc import Mapping
from typing import Any

from ._command import StarlingError

# Parameters that vary together: a grid has an axis for each name, and a list of trials is a single axis.
Axes = list[list[dict[str, Any]]]

# The limit of `run` in docs/reference/spec.md.
SCRIPT_BYTES_MAX = 32_000
SHELLS = {"sh", "bash", "dash", "ash", "ksh", "zsh"}
PLAIN_VALUE = re.compile(r"[A-Za-z0-9._+:/@%-]+")


def needs_script(words: list[str], axes: Axes) -> bool:
    """Whether the key would give other results, because it leaves `${name}` alone and quotes values for `sh -c`."""
    values = [(name, str(value)) for axis in axes for row in axis for name, value in row.items()]
    markers = {"{" + name + "}" for name, _ in values}
    if any(lead + marker in word for lead in "$\\" for marker in markers for word in words):
        return True
    has_shell = any(os.path.basename(word) in SHELLS for word in words)
    scripts = [word for flag, word in zip(words, words[1:]) if has_shell and re.fullmatch(r"-\w*c\w*", flag)]
    return any(
        "{" + name + "}" in script and not PLAIN_VALUE.fullmatch(value) for name, value in values for script in scripts
    )


def scripts(words: list[str], axes: Axes) -> tuple[str, str]:
    """The script with the names of its parameters if there is room, and without them."""
    names = [name for axis in axes for name in axis[0]]
    variables = {name: f"_{position}" for position, name in enumerate(names)}
    stride = math.prod(map(len, axes))
    lines = []
    for axis in axes:
        stride //= len(axis)
        lines.append(f"case $((STARLING_ARRAY_INDEX / {stride} % {len(axis)})) in")
        for position, row in enumerate(axis):
            values = " ".join(f"{variables[name]}={shlex.quote(str(value))}" for name, value in row.items())
            lines.append(f"{position}) {values};;")
        lines.append("esac")
    script = "\n".join([*lines, "exec " + _substitute(words, variables)])
    if len(script.encode()) > SCRIPT_BYTES_MAX:
        raise StarlingError("usage", f"the sweep's values exceed {SCRIPT_BYTES_MAX} bytes", "divide the sweep")
    named = f"# parameters: {json.dumps(names)}\n{script}"
    return named if len(named.encode()) <= SCRIPT_BYTES_MAX else script, script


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
