"""Edits nefia.yaml for `cluster init --tls`, `cluster join` and `nefia tunnel`.

The functions take and return text. ruamel.yaml preserves comments, quotes and the order of keys.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from io import StringIO
from pathlib import Path
from typing import Any

lazy from ruamel.yaml import YAML
lazy from ruamel.yaml.comments import CommentedMap
lazy from ruamel.yaml.util import load_yaml_guess_indent

from nefia.base.encodings import decode_text
from nefia.config.schema.keys import PATH, Items, Section, Variants, settings_of
from nefia.config.schema.top_level import Config
lazy from nefia.config.parsing.spelling import parser

SHARED_KEYS = (
    "session_ttl_minutes",
    "session_idle_timeout_minutes",
    "session_gc_interval_minutes",
    "task_retention",
    "state_limit",
    "ignore_warnings",
    "worker_socket",
    "services",
)
"""The top-level keys that should be equal on all nodes. So should `cluster.raft`."""
LONG_LINE = 4096


def with_cluster(text: str, values: Mapping[str, object], state_dir: Path | None = None) -> str:
    """Return `text` with `values` set in its `cluster:` section."""
    yaml, document = load_document(text)
    if state_dir is not None:
        document.insert(0, "state_dir", str(state_dir))
    cluster = document.get("cluster")
    if not cluster:
        document.insert(0, "cluster", dict(values))
        return dump(yaml, document)
    for key, value in values.items():
        if key in cluster:
            cluster[key] = value
        else:  # Not at the end, where a comment about the next section may follow the last key.
            cluster.insert(len(cluster) - 1, key, value)
    return dump(yaml, document)


def with_section(text: str, key: str, values: Mapping[str, object]) -> str:
    """Return `text` with one more top-level section, which comes first."""
    yaml, document = load_document(text)
    document.insert(0, key, dict(values))
    return dump(yaml, document)


def with_services(text: str, services: Sequence[Mapping[str, object]]) -> str:
    """Return `text` with `services` appended to its list of services."""
    yaml, document = load_document(text)
    if not document.get("services"):
        document["services"] = []
    document["services"].extend(map(dict, services))
    # ruamel.yaml drops the comments of a file that has nothing else.
    comments = f"{text.rstrip()}\n\n" if text.strip() and has_only_comments(text.encode()) else ""
    return comments + dump(yaml, document)


def with_service_keys(text: str, name: str, values: Mapping[str, object]) -> str:
    """Return `text` with a service's keys set, and without those whose value is None."""
    yaml, document = load_document(text)
    service = next(each for each in document["services"] if str(each.get("name")) == name)
    for key, value in values.items():
        if value is None:
            service.pop(key, None)
        elif key in service:
            service[key] = value
        else:  # Not at the end, where a comment about the next service may follow the last key.
            service.insert(len(service) - 1, key, value)
    return dump(yaml, document)


def has_only_comments(content: bytes) -> bool:
    """Return whether the file has only comments, like the one that the package installs."""
    lines = map(str.strip, decode_text(content, "replace").splitlines())
    return all(line.startswith("#") for line in lines if line)


def shared_part(text: str, directory: Path, *, for_witness: bool = False) -> str:
    """Return the part of a member's nefia.yaml that a new node needs. A witness serves nobody.

    Relative paths are resolved against `directory`, the directory of the file.
    """
    yaml, document = load_document(with_paths(text, lambda path: str(directory / path)))
    raft = document.get("cluster", {}).get("raft")
    cluster: dict[str, object] = {}
    if for_witness:
        cluster["may_lead"] = False
    if raft:
        cluster["raft"] = raft
    for key in [*document]:
        if key not in SHARED_KEYS or (for_witness and key in ("services", "worker_socket")):
            del document[key]
    if cluster:
        document.insert(0, "cluster", cluster)
    return dump(yaml, document) if document else ""


def with_paths(text: str, moved: Callable[[str], str]) -> str:
    """Return `text` with `moved` applied to each path in it. Invalid sections stay as they are."""
    yaml, document = load_document(text)
    move_paths(document, moved)
    return dump(yaml, document)


def move_paths(document: Any, moved: Callable[[str], str]) -> None:
    """Like `with_paths`, but change a parsed document in place."""
    # An alias makes one section appear twice, but its paths must move only once.
    places = {(id(section), key): (section, key) for section, key in _paths_in(document, Config)}
    for section, key, path in [(s, key, s[key]) for s, key in places.values()]:
        section[key] = moved(path)


def _paths_in(section: Any, of: type) -> Iterator[tuple[Any, str]]:
    """Yield the mapping and the key of each path in a section of class `of`, recursively."""
    if not isinstance(section, dict):
        return
    for key, setting in settings_of(of).items():
        value = section.get(key)
        items = (
            [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []
        )
        match setting.kind:
            case Section(inner):
                yield from _paths_in(value, inner)
            case Items(inner):
                for item in items:
                    yield from _paths_in(item, inner)
            case Variants(by, classes):
                for item in items:
                    if variant := classes.get(str(item.get(by))):
                        yield from _paths_in(item, variant)
            case kind if kind.description == PATH.description and value and isinstance(value, str):
                yield section, key


def load_document(text: str) -> tuple[YAML, Any]:
    """Return a parser that indents lists as `text` does, and the parsed document."""
    yaml = parser()
    yaml.preserve_quotes = True
    yaml.width = LONG_LINE
    _, indent, offset = load_yaml_guess_indent(text)
    if offset is None:  # There is no list to go by.
        indent = 4
        offset = 2
    yaml.indent(mapping=2, sequence=indent, offset=offset)
    return yaml, yaml.load(text) or CommentedMap()


def dump(yaml: YAML, document: Any) -> str:
    written = StringIO()
    yaml.dump(document, written)
    return written.getvalue()
