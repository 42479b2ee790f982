"""Writes the types, bounds and generics of rustdoc's JSON as Rust. What a program cannot name becomes `_`."""

import re
from dataclasses import dataclass, field, replace

from rustdoc_index import Index, Item, Json

# Rustdoc gives an item's defining path, which often leads through private modules. The first match applies.
PUBLIC_PATHS = [
    (
        r"(core|alloc)::\w+::(Option|Vec|String|Box|Clone|Copy|Default|Send|Sync|Sized|From|Into|(Partial)?(Eq|Ord))",
        r"\2",
    ),
    (r"core::result::Result", "Result"),
    (r"core::marker::(Structural\w+|Freeze|UnsafeUnpin)|core::clone::TrivialClone|core::ops::drop::Drop", "_"),
    (r"(core|alloc|std)::(sync::atomic|sync::mpsc|os::unix::\w+|os::fd|\w+)::(.*::)?(\w+)", r"std::\2::\4"),
    (r"serde(_core)?::(ser|de)::(\w+)", r"serde::\2::\3"),
    (r"serde_json::raw::RawValue", "serde_json::value::RawValue"),
    (r"tokio::(sync::(?:mpsc|watch|oneshot|broadcast)|\w+)::(.*::)?(\w+)", r"tokio::\1::\3"),
    (r"tokio_util::(\w+)::(.*::)?(\w+)", r"tokio_util::\1::\3"),
    (r"http::(.*::)?(\w+)", r"axum::http::\2"),
    (r"axum(_core)?::(\w+)::(.*::)?(\w+)", r"axum::\2::\4"),
    (r"clap_builder::(.*::)?(\w+)", r"clap::\2"),
    (r"futures_core::(\w+)::(\w+)", r"futures::\1::\2"),
    (r"chitchat::transport::(\w+)", r"chitchat::transport::\1"),
    (r"(anyhow|bytes|chitchat|serde_json|rustls_pki_types)::(.*::)?(\w+)", r"\1::\3"),
    (r"rustls::.*::(ClientConfig|ServerConfig)", r"rustls::\1"),
]


def is_nameable(text: str) -> bool:
    return not re.search(r"(?<![\w'])_(?!\w)", text)


def angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


@dataclass(frozen=True)
class Syntax:
    """The scope in which a type is written."""

    index: Index
    names: dict[Item, str]
    crate: str
    # What `Self`, or the parameters of an expanded alias, stand for.
    substitutions: dict[str, str] = field(default_factory=dict)
    # What an elided lifetime stands for.
    elided: str = "'_"

    def lifetime(self, name: str | None) -> str:
        return self.elided if name is None or name == "'_" else self.substitutions.get(name, name)

    def constant(self, expression: str) -> str:
        """The value of a named constant, because it is a part of the type."""
        for item in self.index.definitions.values():
            if (item.crate, item.kind, item.name) == (self.crate, "constant", expression):
                return str(item.body["const"]["value"])
        return expression

    def arguments(self, arguments: Json) -> list[str]:
        if not arguments:
            return []
        written = []
        for argument in arguments["angle_bracketed"]["args"]:
            [(kind, body)] = argument.items()
            if kind == "const":
                written.append(self.constant(body["expr"]))
            else:
                written.append(self.type(body) if kind == "type" else self.lifetime(body))
        for constraint in arguments["angle_bracketed"]["constraints"]:
            [(kind, body)] = constraint["binding"].items()
            rule = f" = {self.type(body['type'])}" if kind == "equality" else f": {self.bounds(body)}"
            written.append(constraint["name"] + rule)
        return written

    def call(self, inputs: list[Json], output: Json) -> str:
        inner = replace(self, elided="'_")
        return f"({', '.join(map(inner.type, inputs))})" + (f" -> {inner.type(output)}" if output else "")

    def path(self, path: Json) -> str:
        target, arguments = self.index.resolve(self.crate, path["id"]), path["args"]
        if isinstance(target, list):
            matches = ((re.fullmatch(pattern, "::".join(target)), public) for pattern, public in PUBLIC_PATHS)
            name = next((match.expand(public) for match, public in matches if match), "_")
        elif target.kind == "type_alias" and target not in self.names:
            inner, parameters = replace(self, crate=target.crate), target.body["generics"]["params"]
            given = self.arguments(arguments)
            given += [inner.type(parameter["kind"]["type"]["default"]) for parameter in parameters[len(given) :]]
            substitutions = {parameter["name"]: text for parameter, text in zip(parameters, given, strict=True)}
            return replace(inner, substitutions=substitutions).type(target.body["type"])
        else:
            name = self.names.get(target, "_")
        if name == "_":
            return name
        if arguments and "parenthesized" in arguments:
            return name + self.call(**arguments["parenthesized"])
        return name + angled(self.arguments(arguments))

    @staticmethod
    def binder(body: Json) -> str:
        names = [parameter["name"] for parameter in body["generic_params"]]
        return f"for{angled(names)} " if names else ""

    def bound(self, bound: Json) -> str:
        [(kind, body)] = bound.items()
        if kind == "outlives":
            return self.lifetime(body)
        if kind == "use":
            return f"use<{', '.join(self.lifetime(name) for captured in body for name in captured.values())}>"
        return self.binder(body) + "?" * (body["modifier"] == "maybe") + self.path(body["trait"])

    def bounds(self, bounds: list[Json]) -> str:
        return " + ".join(map(self.bound, bounds))

    def type(self, of: Json) -> str:
        [(kind, body)] = of.items()
        match kind:
            case "resolved_path":
                return self.path(body)
            case "primitive":
                return "!" if body == "never" else str(body)
            case "generic":
                return self.substitutions.get(body, str(body))
            case "tuple":
                return f"({', '.join(map(self.type, body))}{',' * (len(body) == 1)})"
            case "slice":
                return f"[{self.type(body)}]"
            case "array":
                return f"[{self.type(body['type'])}; {body['len']}]"
            case "borrowed_ref":
                lifetime, target = self.lifetime(body["lifetime"]), self.type(body["type"])
                target = f"({target})" if re.match(r"(dyn|impl) .* \+ ", target) else target
                return "&" + f"{lifetime} " * (lifetime != "'_") + "mut " * bool(body["is_mutable"]) + target
            case "function_pointer":
                inputs = [parameter for _, parameter in body["sig"]["inputs"]]
                text = f"{self.binder(body)}fn{self.call(inputs, body['sig']['output'])}"
            case "impl_trait":
                text = f"impl {self.bounds(body)}"
            case "dyn_trait":
                traits = [self.binder(bound) + self.path(bound["trait"]) for bound in body["traits"]]
                text = "dyn " + " + ".join(traits + ([self.lifetime(body["lifetime"])] if body["lifetime"] else []))
            case "qualified_path" if body["self_type"].get("generic", "Self") != "Self":
                text = f"{self.type(body['self_type'])}::{body['name']}"
            case "qualified_path":
                text = f"<{self.type(body['self_type'])} as {self.path(body['trait'])}>::{body['name']}"
            case _:
                raise ValueError(f"a type of the kind {kind} cannot be written yet")
        return text if is_nameable(text) else "_"

    def parameters(self, generics: Json) -> list[str]:
        """The declarations of generic parameters, without those that `impl Trait` stands for."""
        written = []
        for parameter in generics["params"]:
            [(kind, body)] = parameter["kind"].items()
            if kind == "const":
                written.append(f"const {parameter['name']}: {self.type(body['type'])}")
            elif not body.get("is_synthetic"):
                bounds = self.bounds(body["bounds"]) if kind == "type" else " + ".join(body["outlives"])
                written.append(f"{parameter['name']}: {bounds}".removesuffix(": "))
        return written

    def where(self, *generics: Json) -> str:
        written = []
        for predicate in (predicate for each in generics for predicate in each["where_predicates"]):
            [(kind, body)] = predicate.items()
            if kind == "lifetime_predicate":
                written.append(f"{body['lifetime']}: {' + '.join(body['outlives'])}")
            else:
                written.append(f"{self.binder(body)}{self.type(body['type'])}: {self.bounds(body['bounds'])}")
        return f" where {', '.join(written)}" if written else ""
