"""Reads rustdoc's JSON for a whole workspace, and finds every path that a program can name through `starling::`."""

import json
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

# The format is unstable. This is the version of Rust 1.95.
FORMAT_VERSION = 57

Json = Any


@dataclass(frozen=True)
class Item:
    """An item of one of the workspace's crates."""

    crate: str
    number: int
    name: str = field(compare=False)
    kind: str = field(compare=False)
    body: Json = field(compare=False)
    attributes: Json = field(compare=False)


class Index:
    """The items of all crates. Each crate numbers them in its own way, so they are joined by their defining path."""

    def __init__(self, folder: Path) -> None:
        self.crates = {file.stem: json.loads(file.read_text()) for file in folder.glob("starling*.json")}
        if {crate["format_version"] for crate in self.crates.values()} != {FORMAT_VERSION}:
            sys.exit(f"{folder} must hold rustdoc's JSON in format version {FORMAT_VERSION}.")
        self.definitions = {
            (entry["kind"], *entry["path"]): self.item(name, int(number))
            for name, crate in self.crates.items()
            for number, entry in crate["paths"].items()
            if entry["crate_id"] == 0 and number in crate["index"]
        }
        self.names_by_module: dict[str, list[str]] = {}
        self.paths: dict[Item, list[str]] = {}
        self.walk(self.definitions["module", "starling"], "starling")
        for paths in self.paths.values():
            paths.sort(key=lambda path: (len(path), path))

    def item(self, crate: str, number: int) -> Item:
        found = self.crates[crate]["index"][str(number)]
        [(kind, body)] = found["inner"].items()
        return Item(crate, number, found["name"], kind, body, found["attrs"])

    def resolve(self, crate: str, number: int) -> Item | list[str]:
        """The item that a crate refers to, or its defining path if it is outside the workspace."""
        document = self.crates[crate]
        if document["index"].get(str(number), {}).get("crate_id") == 0:
            return self.item(crate, number)
        entry = document["paths"].get(str(number), {"kind": "private", "path": [crate]})
        return self.definitions.get((entry["kind"], *entry["path"]), list(entry["path"]))

    def exports(self, module: Item) -> Iterator[tuple[str, Item | list[str]]]:
        named: list[tuple[str, Item | list[str]]] = []
        globbed: list[tuple[str, Item | list[str]]] = []
        for number in module.body["items"]:
            item = self.item(module.crate, number)
            if item.kind != "use":
                named.append((item.name, item))
                continue
            target = self.resolve(item.crate, item.body["id"])
            if isinstance(target, list) and (item.body["is_glob"] or target[0] in self.crates):
                sys.exit(f"The re-export of {item.body['source']} in {item.crate} cannot be followed.")
            if isinstance(target, Item) and item.body["is_glob"]:
                globbed.extend(self.exports(target))
            else:
                named.append((item.body["name"], target))
        yield from named
        yield from (export for export in globbed if export[0] not in dict(named))

    def walk(self, module: Item, path: str) -> None:
        exports = list(self.exports(module))
        self.names_by_module[path] = sorted(dict(exports))
        for name, item in exports:
            if isinstance(item, Item):
                self.paths.setdefault(item, []).append(f"{path}::{name}")
                if item.kind == "module":
                    self.walk(item, f"{path}::{name}")
