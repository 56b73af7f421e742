"""Relates a tunnel's file to the rest of the machine: key files and competing routes."""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.services import MAIN_TABLE, WireguardConfig
from nefia.config.tunnel.wg_quick import TunnelFile

_FILE_ARGUMENT = re.compile(
    r"""(?:\b(?:private-key|preshared-key|cat|source|(?:add|set|sync)conf\s+\S+)\s+|(?<!<)<\s*)"""
    r"""(?:"(/[^"$`]+)"|'(/[^']+)'|(/[^\s"'$`*?\\<>;&|()]+)(?=$|[\s<>;&|)]))"""
)
"""An absolute path that wg or the shell reads. A path with a variable in it does not match."""
_VOLATILE = ("/dev/", "/proc/", "/run/", "/sys/", "/tmp/")


def files_read_by_hooks(hooks: Iterable[str], interface: str) -> set[str]:
    """Return the files, such as keys, that the hooks visibly read and that every node needs."""
    lines = (hook.replace("%i", interface) for hook in hooks)
    paths = ("".join(forms) for line in lines for forms in _FILE_ARGUMENT.findall(line))
    return {path for path in paths if not path.startswith(_VOLATILE)}


def competing_routes(
    file: TunnelFile, interface: str, services: Iterable[ServiceBase]
) -> dict[str, str]:
    """Map each destination in the `routes` of an address service to that service's name.

    A peer must not have one of these networks, since only one of the two routes would be used.
    Wider and narrower networks are no conflict: the longest prefix wins. Routes in another table
    than the tunnel's, and routes that lead into the tunnel, are left out.
    """
    table = str(MAIN_TABLE) if file.table in ("auto", "main") else file.table
    return {to: each.name for each in services for to in each.destinations(table, but=interface)}


def tunnel_names(services: Iterable[ServiceBase]) -> list[str]:
    return [each.name for each in services if isinstance(each, WireguardConfig)]


def tunnel_files(services: Iterable[ServiceBase]) -> dict[str, Path]:
    return {each.name: each.config for each in services if isinstance(each, WireguardConfig)}


def sections_of_tunnels(sections: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the tunnels among services that are parsed as YAML, but not validated."""
    return [each for each in sections if each.get("kind") == "wireguard"]
