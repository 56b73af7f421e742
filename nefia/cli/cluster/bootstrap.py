"""`nefia cluster init --tls`: the first node of a cluster, with an authority of its own."""

from __future__ import annotations

import os
import stat
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from nefia.base.errors import AlreadyInitialized, Conflict, InvalidConfiguration, NoDaemon
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import timeout_option
from nefia.cli.output import line, note
from nefia.tls.keystore import (
    CA,
    CA_KEY,
    CERT,
    KEY,
    read_file,
    read_secret,
    tls_paths,
    write_file,
    write_files,
)

if TYPE_CHECKING:
    from nefia.config import Config


@click.command(cls=NefiaCommand)
@click.option("--if-needed", is_flag=True, help="Succeed if this node has a cluster already.")
@click.option(
    "--force", is_flag=True, help="Even if a peer has a cluster already; this one is to stay."
)
@click.option(
    "--tls",
    is_flag=True,
    help="Make an authority and this node's certificate too, and enter them in nefia.yaml.",
)
@timeout_option
@pass_setup
def init(setup: Setup, if_needed: bool, force: bool, tls: bool, timeout: float | None) -> None:
    """Create a cluster with this node as its only member.

    Refused where one of the configured peers belongs to a cluster already.
    """
    try:
        if tls:
            cluster_id = initialize_with_tls(setup, force=force)
        else:
            cluster_id = setup.initialize(timeout, force=force)
    except AlreadyInitialized as error:
        if not if_needed:
            raise
        note(f"{error.message}; nothing was changed.")
    else:
        line(f"Cluster ID: {cluster_id}")


def initialize_with_tls(setup: Setup, *, force: bool) -> str:
    """Found a cluster with an authority of its own; returns the cluster's id.

    Files that are there already are used. Whatever is refused leaves none behind.
    """
    from nefia.config import require_config
    from nefia.config.parsing.reader import yaml_text
    from nefia.config.parsing.writer import with_cluster
    from nefia.daemon.daemon import initialize

    path = require_config(setup.config, os.environ).absolute()
    _require_no_daemon(setup)
    _require_sound(setup, path)
    beside = path.with_name(f".{path.name}.new")
    mode = stat.S_IMODE(path.stat().st_mode)

    def read_with(values: dict[str, Any]) -> Config:
        """The configuration with `values` in `cluster:`, written beside the present one."""
        write_file(beside, with_cluster(yaml_text(path.read_bytes()), values).encode(), mode)
        return setup.load_from(beside)

    with ExitStack() as made:
        made.callback(beside.unlink, missing_ok=True)
        config = read_with({"tls_enabled": False})
        if not config.cluster.enabled:
            raise InvalidConfiguration(f"{path}: cluster.enabled is false; a cluster needs true")
        for written in certify(path.parent, config.node_id):
            made.callback(written.unlink, missing_ok=True)
        config = read_with({"tls_enabled": True, **tls_paths(path.parent)})

        def settle() -> None:
            """Nothing speaks against it: the files stay, whatever comes."""
            beside.rename(path)
            made.pop_all()

        cluster_id = initialize(config, force=force, settle=settle)
    line(f"Wrote {CERT}, {KEY}, {CA} and {CA_KEY} to {path.parent}, and entered them in {path}.")
    note(
        f"Whoever has {CA_KEY} can make nodes. Next: systemctl enable --now nefia (or nefia "
        "daemon) here, and nefia cluster invite ID for each further node."
    )
    return cluster_id


def _require_no_daemon(setup: Setup) -> None:
    try:
        status = setup.ask("status", timeout=None)
    except NoDaemon:
        return
    if status["cluster_id"]:
        raise AlreadyInitialized(
            f"this node already belongs to the cluster {status['cluster_id']}",
            cluster_id=status["cluster_id"],
        )
    raise Conflict(
        "the daemon runs, and takes up TLS only when it starts",
        hint="stop it, run nefia cluster init --tls, and start it again",
    )


def _require_sound(setup: Setup, path: Path) -> None:
    """Raises InvalidConfiguration, but not for certificates, which may still have to be made."""
    try:
        setup.load_from(path)
    except InvalidConfiguration as error:
        if not all(": cluster.tls_" in each for each in error.details["mistakes"]):
            raise


def certify(directory: Path, node_id: str) -> list[Path]:
    """An authority and the node's certificate, where there is none yet; returns what is new."""
    from nefia.tls.certificates import (
        AUTHORITY_LIFETIME,
        NODE_LIFETIME,
        KeyPair,
        make_authority,
        make_node,
    )

    now, new = datetime.now(UTC), dict[str, bytes]()
    if (directory / CA_KEY).exists():
        authority = KeyPair(read_file(directory / CA), read_secret(directory / CA_KEY))
    else:
        authority = make_authority(f"nefia {node_id}", AUTHORITY_LIFETIME, now)
        new |= {CA_KEY: authority.key, CA: authority.certificate}
    if not (directory / CERT).exists():
        pair = make_node(authority, node_id, NODE_LIFETIME, now)
        new |= {KEY: pair.key, CERT: pair.certificate}
    write_files(directory, new)
    return [directory / name for name in new]
