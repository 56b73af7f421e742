"""Makes the bundle that a rollback pushes, from a version in the history.

Two things are not rolled back: a hub's key that was replaced since, and the alert channels. The
command signs the result and the daemon builds it again, so both must get the same bytes.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace
from ruamel.yaml.error import YAMLError

from nefia.base.encodings import decode_text
from nefia.base.errors import Conflict, InvalidConfiguration
from nefia.base.text import listed
from nefia.config.alert_channels import FILE_NAME, read_channels
from nefia.config.kinds import kind_of
from nefia.config.parsing.reactor_files import tokens_in
from nefia.config.parsing.services_block import services_in
from nefia.config.push.bundle import Bundle
from nefia.config.push.history import History
from nefia.config.push.replaced_keys import path_here, with_present_keys
from nefia.config.schema.top_level import Config
from nefia.config.service_files import File, channels_file, read_files

_PUBLIC_KEY = re.compile(r"(?im)^[ \t]*PublicKey[ \t]*=[ \t]*([A-Za-z0-9+/]{43}=)")


def for_rollback(config: Config, history: History, kept: Bundle) -> Bundle:
    """Return what a rollback to a kept version pushes. Raises NefiaError."""
    whole = replace(kept, amendment=UNSET)
    return with_present_channels(config, history, with_present_keys(config, whole))


def require_nothing_revoked(config: Config, kept: Bundle) -> None:
    """Raise Conflict if a version has a peer or a token that was deleted from its file since.

    Deleting a leaver's [Peer] revokes their access, which the rollback of another change must not
    give back. The present files are only searched, since they may be why the operator rolls back.
    """
    if found := [*_deleted_peers(config, kept), *_deleted_tokens(config, kept)]:
        raise Conflict(
            f"this version would {', and '.join(found)}",
            hint="undo the change by hand and push, or add --force if they may come back",
        )


def _deleted_peers(config: Config, kept: Bundle) -> Iterator[str]:
    for name, file in kept.files.items():
        path = path_here(config, kept, name)
        if path.suffix != ".conf" or not path.is_file():
            continue
        if deleted := _public_keys(file.content) - _public_keys(File.read(path).content):
            yield f"admit peers again that {path} no longer has: {listed(sorted(deleted))}"


def _deleted_tokens(config: Config, kept: Bundle) -> Iterator[str]:
    in_use = next(filter(None, (kind_of(each).token_file for each in config.services)), None)
    for name in _token_files(kept):
        path = in_use or path_here(config, kept, name)
        if name not in kept.files or not path.is_file():
            continue
        if deleted := tokens_in(kept.files[name].content) - tokens_in(File.read(path).content):
            yield f"accept tokens again that {path} no longer has, {len(deleted)} in all"


def _token_files(kept: Bundle) -> list[str]:
    """The version has to name them, since an invalid nefia.yaml is loaded without services."""
    with suppress(YAMLError, AttributeError, TypeError):  # The check refuses such a version.
        named = filter(None, (each.get("token_file") for each in services_in(kept.services)))
        return [os.path.normpath(os.path.join(kept.directory, each)) for each in named]
    return []


def _public_keys(content: bytes) -> set[str]:
    return set(_PUBLIC_KEY.findall(decode_text(content, "replace")))


def with_present_channels(config: Config, history: History, kept: Bundle) -> Bundle:
    """Return a kept version with the present alert channels. Raises NefiaError.

    Whoever undoes a change of a service does not mean to remove a pager, or to revive a leaked URL.
    If this node has no usable file, the version gets none, and so each server keeps its own.
    """
    files = {name: file for name, file in kept.files.items() if name != _name_in(kept)}
    if present := _not_yet_installed(history) or _installed(config):
        files[_name_in(kept)] = present
    return replace(kept, files=files)


def _not_yet_installed(history: History) -> File | None:
    """Return the channels' file of the newest verified push, if this node has not installed it yet.

    A node that is behind may roll back too, and its own file may then lack the newest channels.
    """
    verified = [each for each in history.entries() if not history.why_unverified(each)]
    if not verified or verified[-1].number <= history.store.installed().number:
        return None
    newest = history.bundle(verified[-1])
    return newest.files.get(_name_in(newest))


def _installed(config: Config) -> File | None:
    path = channels_file(config)
    with suppress(InvalidConfiguration):
        if read_channels(path) is not None:
            return read_files(config, [path])[path]
    return None


def _name_in(bundle: Bundle) -> str:
    """Return the key of the channels' file in `bundle.files`."""
    return str(Path(bundle.directory, FILE_NAME))
