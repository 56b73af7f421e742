"""Replaces the `services:` of a nefia.yaml with those of another node, for `config push`.

Everything outside that block stays as it is, byte for byte. Inside it, the node keeps its comments
and its interface names. The functions take and return text, and raise ruamel.yaml's errors.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache, partial
from itertools import pairwise
from textwrap import indent
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError
from ruamel.yaml.nodes import CollectionNode, MappingNode
from ruamel.yaml.scalarbool import ScalarBoolean

from nefia.config.parsing.spelling import parser
from nefia.config.parsing.writer import dump, load_document
from nefia.config.schema.keys import Pairs, all_settings
from nefia.config.schema.services import KINDS
from nefia.config.schema.top_level import Config

_LINE = re.compile(r".*\n|.+")
_ITEM = re.compile(r"( *)-(\s|$)")
_ORDERED = {key.split(".")[-1] for key, it in all_settings(Config) if isinstance(it.kind, Pairs)}
"""The keys of the mappings whose order is a part of their value."""


def services_in(text: str) -> list[dict[str, Any]]:
    """Return the services as plain values, with aliases and merge keys expanded."""
    services: list[dict[str, Any]] = _plain(_parse(text).get("services") or [])
    return services


def same(one: Any, other: Any, key: object = "") -> bool:
    """Return whether two plain values of the setting `key` are equal.

    `==` is not enough: it takes 1, 1.0 and true for equal, and ignores the order of a mapping.
    """
    return _exact(one, key) == _exact(other, key)


def _exact(value: Any, key: object) -> object:
    """Return a form of `value` that `==` compares as `same` requires."""
    if isinstance(value, dict):
        items = [(repr(name), _exact(item, name)) for name, item in value.items()]
        return tuple(items) if key in _ORDERED else dict(items)
    return [_exact(item, "") for item in value] if isinstance(value, list) else repr(value)


def services_block(text: str) -> str:
    """Return a document with only the `services:` of `text`."""
    _, block, _ = _split(text)
    with suppress(YAMLError):  # The block may use an anchor outside it.
        if same(services_in(block), services_in(text)):
            return block
    return _written(services_in(text))


def with_services_of(text: str, block: str) -> str:
    """Return `text` with the services of `block`, which is a result of `services_block`."""
    own = {each.get("name"): each for each in services_in(text)}
    wanted = [_with_own_keys(each, own.get(each["name"], {})) for each in services_in(block)]
    if same(wanted, services_in(text)):
        return text
    before, old, after = _split(text)
    # Try the edit that keeps the most of this node's text first. Flow style and aliases cannot be
    # edited service by service, so each result is verified.
    for make in (
        partial(_merged, old, block, wanted),
        partial(str, block),
        partial(_written, wanted),
    ):
        with suppress(YAMLError, LookupError):
            merged = before + make() + after
            if same(services_in(merged), wanted) and _others(merged) == _others(text):
                return merged
    yaml, document = load_document(text)
    document["services"] = wanted
    return dump(yaml, document)


def with_env(block: str, envs: Mapping[str, Mapping[str, Any]]) -> str:
    """Return a result of `services_block` with another `env` for each of the named services."""
    services = services_in(block)
    for each in services:
        if envs.get(each["name"]):
            each["env"] = envs[each["name"]]
        elif each["name"] in envs:
            each.pop("env", None)
    return with_services_of(block, _written(services))


def _with_own_keys(service: dict[str, Any], own: dict[str, Any]) -> dict[str, Any]:
    """Return the pushed `service` with this node's values for per-node keys, such as `interface`.

    `own` is this node's present service of that name, or {}.
    """
    if own.get("kind") != service["kind"]:
        return service
    per_node = KINDS[service["kind"]].per_node if service["kind"] in KINDS else ()
    kept = {key: own[key] for key in per_node if key in own}
    if not service.get("flows"):
        kept.pop("flows_interface", None)
    elif not own.get("flows") and "flows_interface" in service:
        kept["flows_interface"] = service["flows_interface"]
    return {key: value for key, value in service.items() if key not in per_node} | kept


def _merged(old: str, new: str, wanted: list[dict[str, Any]]) -> str:
    """Return a block with the wanted services, each in the node's own text if it has one."""
    heading, margin, items = _items(old if services_in(old) else new)
    items = _items(new)[2] | items
    return heading + "".join(indent(_edited(items[s["name"]], s), margin) for s in wanted)


def _items(block: str) -> tuple[str, str, dict[str, str]]:
    """Split a block into its heading, the list's indentation, and each service's text by name.

    A service's text begins with the comments above it, and is not indented.
    """
    lines = _LINE.findall(block)
    dashes = [(n, found[1]) for n, line in enumerate(lines) if (found := _ITEM.match(line))]
    margin = dashes[0][1] if dashes else ""
    starts = [_above_comments(lines, number) for number, its in dashes if its == margin]
    texts = [
        "".join(line.removeprefix(margin) for line in lines[first:end])
        for first, end in pairwise([*starts, len(lines)])
    ]
    heading = "".join(lines[: starts[0]]) if starts else block
    return heading, margin, {services_in(f"services:\n{it}")[0].get("name", ""): it for it in texts}


def _edited(item: str, wanted: dict[str, Any]) -> str:
    """Return the text of one service with the wanted values, and with its comments."""
    yaml, document = load_document(f"services:\n{item}")
    if same(_plain(document["services"][0]), wanted):
        return item
    _update(document["services"][0], wanted)
    return _items(dump(yaml, document))[2][wanted["name"]]


def _update(own: Any, wanted: Any, key: object = "") -> Any:
    """Change a parsed value in place where that is possible, since it carries the comments."""
    if isinstance(own, dict) and isinstance(wanted, dict):
        for name in own.keys() - wanted.keys():
            del own[name]
        for name, value in wanted.items():
            own[name] = _update(own.get(name), value, name)
    elif isinstance(own, list) and isinstance(wanted, list):
        while len(own) > len(wanted):
            own.pop()
        for number, value in enumerate(wanted[: len(own)]):
            own[number] = _update(own[number], value)
        own.extend(wanted[len(own) :])
    return own if same(_plain(own), wanted, key) else wanted


def _split(text: str) -> tuple[str, str, str]:
    """Return the text before the `services:` block, the block, and the text after it."""
    if text and not text.endswith("\n"):
        text += "\n"
    lines = _LINE.findall(text)
    root = YAML(pure=True).compose(text)
    if not isinstance(root, MappingNode):
        return text, "", ""
    marks = [key.start_mark for key, _ in root.value] + [root.end_mark]
    starts = [text.count("\n", 0, mark.index) for mark in marks]
    first = end = starts[-1]
    for (key, value), span in zip(root.value, pairwise(starts), strict=True):
        if key.value == "services":
            first, end = span
            # The comments above the next key belong to that key. But within a block scalar, a line
            # that begins with "#" is no comment.
            last_value = _last_value(value)
            scalar_end = 0
            if getattr(last_value, "style", "") in ("|", ">"):
                scalar_end = text.count("\n", 0, last_value.end_mark.index)
            end = min(end, max(_above_comments(lines, end), scalar_end))
    return "".join(lines[:first]), "".join(lines[first:end]), "".join(lines[end:])


def _last_value(node: Any) -> Any:
    """Return the innermost node with which a YAML node ends."""
    while isinstance(node, CollectionNode) and node.value:
        if isinstance(node, MappingNode):
            _, node = node.value[-1]
        else:
            node = node.value[-1]
    return node


def _above_comments(lines: list[str], number: int) -> int:
    """Return where the comments and empty lines directly above line `number` begin."""
    while number and lines[number - 1].lstrip()[:1] in ("", "#"):
        number -= 1
    return number


def _written(services: list[dict[str, Any]]) -> str:
    yaml, document = load_document("")
    document["services"] = services
    return dump(yaml, document)


def _others(text: str) -> dict[str, Any]:
    return {key: _plain(value) for key, value in _parse(text).items() if key != "services"}


@lru_cache(16)
def _parse(text: str) -> dict[str, Any]:
    """A push asks for the same texts a hundred times. Callers copy the result with `_plain`."""
    yaml = parser()
    yaml.composer.warn_double_anchors = False
    document = yaml.load(text)
    return document if isinstance(document, dict) else {}


def _plain(value: Any) -> Any:
    """Convert ruamel.yaml's types, which carry comments and styles, to Python's own."""
    if isinstance(value, dict):
        return {_plain(key): _plain(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_plain(item) for item in value]
    if isinstance(value, ScalarBoolean):  # An anchor makes a boolean a subclass of int.
        return bool(value)
    return str(value) if isinstance(value, str) else value
