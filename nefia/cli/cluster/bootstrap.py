"""`nefia cluster init`: bootstrap a cluster, optionally with its own CA."""

import os
import stat
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from nefia.api.cluster import GetStatus
from nefia.base.errors import AlreadyInitialized, Conflict, InvalidConfiguration, NoDaemon
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import timeout_option
from nefia.cli.output import line, note, show
from nefia.cli.units import how_to_start
from nefia.tls.keystore import (
    CA,
    CA_KEY,
    CERT,
    KEY,
    OPERATOR_KEY,
    OPERATOR_PIN,
    read_file,
    read_secret,
    tls_paths,
    write_file,
    write_files,
)
lazy from nefia.config import Config, require_config
lazy from nefia.config.parsing.reader import yaml_text
lazy from nefia.config.parsing.writer import with_cluster
lazy from nefia.daemon.daemon import initialize
lazy from nefia.tls import operator_key
lazy from nefia.tls.certificates import (
    CA_LIFETIME,
    MAX_NAME_CHARACTERS,
    NODE_LIFETIME,
    KeyPair,
    make_ca,
    make_node,
)
lazy from nefia.tls.own_ca import CLUSTER_CA_PREFIX

HOW_TO_CONVERT = (
    "to convert it, run nefia cert ca, and nefia cert issue --node ID for each member; give each "
    "member its files and the tls_ keys in nefia.yaml; then stop all daemons, and start them again "
    "(docs/operate/certificates.md#convert-a-running-cluster)"
)


class InitializedWithoutTls(AlreadyInitialized):
    """`init --tls` has found a cluster, but not the one that was asked for."""

    def __init__(self, cluster_id: str) -> None:
        super().__init__(
            f"this node already belongs to the cluster {cluster_id}, and runs without TLS",
            hint=HOW_TO_CONVERT,
            cluster_id=cluster_id,
        )


@click.command(cls=NefiaCommand)
@click.option(
    "--if-needed",
    is_flag=True,
    help="Succeed if this node already belongs to a cluster. With --tls, it must have TLS.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Create a cluster even if a peer has one or a former member is silent, and keep this one.",
)
@click.option(
    "--tls",
    is_flag=True,
    help="Set up mTLS: create a CA and this node's certificate, and add them to nefia.yaml.",
)
@timeout_option
@pass_setup
def init(setup: Setup, if_needed: bool, force: bool, tls: bool) -> None:
    """Create a cluster with this node as its only member.

    Refuses if one of the configured peers already belongs to a cluster.
    """
    try:
        if tls:
            cluster_id = initialize_with_tls(setup, force=force)
        else:
            cluster_id = setup.initialize(setup.timeout, force=force)
    except InitializedWithoutTls as error:
        if not if_needed:
            raise
        cluster_id = error.details["cluster_id"]
        raise Conflict(error.message, hint=error.hint, cluster_id=cluster_id) from None
    except AlreadyInitialized as error:
        if not if_needed:
            raise
        note(f"{error.message}; nothing was changed.")
        show({"cluster_id": error.details.get("cluster_id"), "changed": False})
    else:
        show({"cluster_id": cluster_id, "changed": True}, f"Cluster ID: {cluster_id}")
        note(_next_step(has_tls=tls))


def _next_step(*, has_tls: bool) -> str:
    if has_tls:
        return f"Next: {how_to_start()} here, and nefia cluster invite ID for each further node."
    return (
        f"Next, on each node where nefia does not run yet: {how_to_start()}. Then, here: nefia "
        "cluster add-peer --id ID --addr HOST:PORT for each further node. Run init on no other."
    )


def initialize_with_tls(setup: Setup, *, force: bool) -> str:
    """Bootstrap a cluster with its own CA, and return the cluster's id.

    Existing certificate files are used. A refusal leaves no new files behind.
    """
    path = require_config(setup.config, os.environ).absolute()
    _require_no_daemon(setup)
    _require_valid(setup, path)
    draft = path.with_name(f".{path.name}.new")
    mode = stat.S_IMODE(path.stat().st_mode)

    def read_with(values: dict[str, Any]) -> Config:
        """Write a temporary copy of nefia.yaml with `values` in `cluster:`, and load it."""
        write_file(draft, with_cluster(yaml_text(path.read_bytes()), values).encode(), mode)
        return setup.load_from(draft)

    with ExitStack() as made:
        made.callback(draft.unlink, missing_ok=True)
        config = read_with({"tls_enabled": False})
        if not config.cluster.enabled:
            raise InvalidConfiguration(f"{path}: cluster.enabled is false; set it to true")
        for written in certify(path.parent, config.node_id):
            made.callback(written.unlink, missing_ok=True)
        config = read_with({"tls_enabled": True, **tls_paths(path.parent)})

        def settle() -> None:
            """Keep the new files. This is called once all checks have passed."""
            draft.rename(path)
            made.pop_all()

        try:
            cluster_id = initialize(config, force=force, settle=settle)
        except AlreadyInitialized as error:
            made.close()  # The daemon would start with only the files that were there before.
            if setup.load_from(path).cluster.tls_enabled:
                raise
            raise InitializedWithoutTls(error.details["cluster_id"]) from None
    line(f"Wrote {CERT}, {KEY}, {CA} and {CA_KEY} to {path.parent}, and added them to {path}.")
    line(f"Wrote {OPERATOR_KEY} and {OPERATOR_PIN} there too.")
    note(
        f"Back up {CA_KEY} and {OPERATOR_KEY}, as `nefia backup FILE` does, and keep them secret. "
        "Only this node has the CA key, which invites nodes and renews certificates. The operator "
        "key decides what all nodes run."
    )
    return cluster_id


def _require_no_daemon(setup: Setup) -> None:
    try:
        status = setup.call(GetStatus())
    except NoDaemon:
        return
    if cluster_id := status.cluster_id:
        if not status.certificate_expires_at:
            raise InitializedWithoutTls(cluster_id)
        what = f"this node already belongs to the cluster {cluster_id}"
        raise AlreadyInitialized(what, cluster_id=cluster_id)
    raise Conflict(
        "the daemon is running, and can enable TLS only when it starts",
        hint="stop it, run nefia cluster init --tls, and start it again",
    )


def _require_valid(setup: Setup, path: Path) -> None:
    """Validate the file, except for its certificates, which may not exist yet."""
    try:
        setup.load_from(path)
    except InvalidConfiguration as error:
        keys = [each["key"] for each in error.details.get("places", ())]
        if not (keys and all(key.startswith("cluster.tls_") for key in keys)):
            raise


def certify(directory: Path, node_id: str) -> list[Path]:
    """Create the CA, the node's certificate and the operator key unless they exist.

    Return the new files.
    """
    now = datetime.now(UTC)
    new: dict[str, bytes] = {}
    if (directory / CA_KEY).exists():
        ca = KeyPair(read_file(directory / CA), read_secret(directory / CA_KEY))
    else:
        ca = make_ca(f"{CLUSTER_CA_PREFIX}{node_id}"[:MAX_NAME_CHARACTERS], CA_LIFETIME, now)
        new |= {CA_KEY: ca.key, CA: ca.certificate}
    if not (directory / CERT).exists():
        pair = make_node(ca, node_id, NODE_LIFETIME, now)
        new |= {KEY: pair.key, CERT: pair.certificate}
    if not any((directory / name).exists() for name in (OPERATOR_KEY, OPERATOR_PIN)):
        new |= operator_key.new_files()
    write_files(directory, new)
    return [directory / name for name in new]
