"""Says what the difference between two versions of a Compose file means for its secrets.

The file's variables are declared secrets, which no way back may revive (`push.secrets`). It may
have a password almost anywhere else too, so a way back names it, unless only an image differs.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from ruamel.yaml import YAML

from nefia.config.compose.named_files import MAX_FILE_BYTES, mapping_of


def variables_in(text: bytes) -> set[object]:
    """Return the variables of the containers and builds, and the sources of variables and secrets.

    A file that cannot be read counts as one secret.
    """
    with suppress(Exception):  # For a faulty file, the parser raises errors of many kinds.
        documents = _documents(text)
        return {it for each in documents for it in (*_assignments(each), *_sources(each))}
    return {text}


def assignments_in(text: bytes) -> set[tuple[str, str]]:
    """Return the names and values of the variables that the file itself sets."""
    with suppress(Exception):
        return {(name, value) for it in _documents(text) for _, name, value in _assignments(it)}
    return set()


def _assignments(document: dict[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield each variable's container, name and value."""
    for container, loaded in mapping_of(document.get("services")).items():
        part = mapping_of(loaded)
        for written in (part.get("environment"), mapping_of(part.get("build")).get("args")):
            for line in written if isinstance(written, list) else ():
                name, _, value = str(line).partition("=")
                yield container, name, value
            for name, value in mapping_of(written).items():
                yield container, name, str(value)


def _sources(document: dict[str, Any]) -> Iterator[tuple[str, str]]:
    for container, part in mapping_of(document.get("services")).items():
        files = mapping_of(part).get("env_file") or []
        for each in files if isinstance(files, list) else [files]:
            yield container, str(each)
    for name, source in mapping_of(document.get("secrets")).items():
        yield name, str(source)


def differs_only_in_images(old: bytes, new: bytes) -> bool:
    with suppress(Exception):
        return _without_images(old) == _without_images(new)
    return False


def _without_images(text: bytes) -> list[dict[str, Any]]:
    """An `x-` key has an effect only through its anchors, which the loader has resolved."""
    documents = []
    for loaded in _documents(text):
        document = {key: it for key, it in loaded.items() if not key.startswith("x-")}
        parts = mapping_of(document.get("services"))
        document["services"] = {name: mapping_of(it) | {"image": ""} for name, it in parts.items()}
        documents.append(document)
    return documents


def _documents(text: bytes) -> list[dict[str, Any]]:
    if len(text) > MAX_FILE_BYTES:
        raise ValueError("it is too large for a Compose file")
    return [*map(mapping_of, YAML(typ="base", pure=True).load_all(text))]
