"""Recognizes an ordinary deployment: a Compose file in which only the images have changed.

A Compose file may have a password almost anywhere, so it counts as a secret, and a trial does not
put an older one back. But if nothing except an image differs, neither does any password.
"""

from contextlib import suppress
from typing import Any

from ruamel.yaml import YAML

from nefia.config.compose.named_files import MAX_FILE_BYTES, mapping_of


def differs_only_in_images(old: bytes, new: bytes) -> bool:
    if max(len(old), len(new)) > MAX_FILE_BYTES:
        return False
    with suppress(Exception):  # For a faulty file, the parser raises errors of many kinds.
        return _without_images(old) == _without_images(new)
    return False


def _without_images(text: bytes) -> list[dict[str, Any]]:
    """An `x-` key has an effect only through its anchors, which the loader has resolved."""
    documents = []
    for loaded in YAML(typ="base", pure=True).load_all(text):
        document = {key: it for key, it in mapping_of(loaded).items() if not key.startswith("x-")}
        parts = mapping_of(document.get("services"))
        document["services"] = {name: mapping_of(it) | {"image": ""} for name, it in parts.items()}
        documents.append(document)
    return documents
