"""Keeps a push or a rollback from writing the wrong private key into a tunnel's file.

After a theft, `nefia tunnel replace-key` gives the hub a new key. Older versions of the file still
have the stolen key. So a rollback keeps the present key, and a push of the stolen key is refused.

A machine may also have a wg0.conf of its own, which nefia does not manage. A pushed file of that
name would destroy its key, so that push is refused too.
"""

import os
from collections.abc import Mapping
from pathlib import Path

from attrs import evolve
from msgspec.structs import replace

from nefia.base.errors import Conflict, InvalidConfiguration
from nefia.config.push.bundle import Bundle
from nefia.config.schema.top_level import Config
from nefia.config.service_files import File, directory_of, files_in_keys, files_of
from nefia.config.tunnel.hub_key import HubKeys


def with_present_keys(config: Config, kept: Bundle) -> Bundle:
    """Return the bundle with this node's present key in place of each replaced key."""
    files = dict(kept.files)
    for name, file in kept.files.items():
        here = _keys_at(path_here(config, kept, name))
        if here.present and HubKeys.of(file.content).present in here.former:
            files[name] = evolve(file, content=here.written_into(file.content))
    return replace(kept, files=files)


def path_here(config: Config, kept: Bundle, name: str) -> Path:
    """Return where this node has a file of a bundle, whose sender may have another directory."""
    path = Path(name)
    if path.is_relative_to(kept.directory):
        return directory_of(config) / path.relative_to(kept.directory)
    return path


def require_no_replaced_key(config: Config, arriving: Mapping[Path, File]) -> None:
    """Raise InvalidConfiguration if a file brings a key that this node knows to be replaced."""
    own = {*files_in_keys(config.services), *arriving}
    replaced = {key for path in own for key in _keys_at(path).former}
    if not replaced:
        return
    for path, file in arriving.items():
        if HubKeys.of(file.content).present in replaced:
            raise InvalidConfiguration(
                f"{path} would get a PrivateKey that nefia tunnel replace-key has replaced; push "
                "from a node that has the new key"
            )


def require_no_own_tunnel(config: Config, arriving: Mapping[Path, File]) -> None:
    """Raise Conflict if a new tunnel's file would replace that of a tunnel with another key."""
    known = {os.path.realpath(path) for path in files_of(config)}
    for path, file in arriving.items():
        here = _keys_at(path).present
        new = HubKeys.of(file.content)
        is_other = here and here not in (new.present, *new.former)
        if is_other and os.path.realpath(path) not in known:
            raise Conflict(
                f"{path} has the key of a tunnel that is not one of this node's services",
                hint="give the new tunnel another name, or move that file away",
            )


def _keys_at(path: Path) -> HubKeys:
    if path.suffix != ".conf" or not os.path.isfile(path):
        return HubKeys("")
    try:
        return HubKeys.of(File.read(path, as_is=True).content)
    except OSError:  # Whoever needs the file reports that.
        return HubKeys("")
