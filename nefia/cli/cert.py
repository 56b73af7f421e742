"""`nefia cert`: create a CA and node certificates, and inspect them."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from nefia.base.errors import InvalidArgument, NotFound, TLSFailed
from nefia.base.text import format_second, parse_node_id
from nefia.cli.framework import Group
from nefia.cli.options import output_option
from nefia.cli.output import STRUCTURED, line, note, show_fields
from nefia.tls.keystore import CA, CA_KEY, CERT, KEY, read_file, why_not_pem, write_files

if TYPE_CHECKING:
    from nefia.tls.certificates import Description

MAX_DAYS = 36_500
days_option = click.IntRange(1, MAX_DAYS)


@click.group(cls=Group)
def cert() -> None:
    """Create and inspect certificates for mTLS between nodes."""


@cert.command()
@click.option(
    "--directory", type=click.Path(), default=".", help="The directory to write the CA to."
)
@click.option("--name", default="nefia", show_default=True, help="The CA's common name.")
@click.option(
    "--days", type=days_option, default=3650, show_default=True, help="The lifetime in days."
)
def ca(directory: str, name: str, days: int) -> None:
    """Create a certificate authority (CA) for a cluster."""
    from nefia.tls.certificates import make_ca

    try:
        pair = make_ca(name, timedelta(days=days), datetime.now(UTC))
    except ValueError as error:
        raise InvalidArgument(f"--name {name!r} cannot be used: {error}") from None
    folder = Path(directory)
    # Never overwrite a CA: no node would trust its replacement.
    write_files(folder, {CA_KEY: pair.key, CA: pair.certificate})
    line(f"Wrote {folder / CA} and {folder / CA_KEY}.")
    note(
        f"Every node needs {CA}. Anyone with {CA_KEY} can add nodes, so keep it off the "
        "nodes.\nNext: nefia cert issue --node ID"
    )


@cert.command()
@click.option("--node", "node_id", required=True, metavar="ID", help="The node's id.")
@click.option("--directory", type=click.Path(), default=".", help="The directory that has the CA.")
@click.option(
    "--out", type=click.Path(), help="The directory to write to. By default, DIRECTORY/ID."
)
@click.option(
    "--days", type=days_option, default=365, show_default=True, help="The lifetime in days."
)
@click.option("--replace", is_flag=True, help="Replace an existing certificate.")
def issue(node_id: str, directory: str, out: str | None, days: int, replace: bool) -> None:
    """Issue a node's certificate and key.

    Writes the three files that tls_cert_file, tls_key_file and tls_ca_file name.
    """
    from nefia.tls.certificates import KeyPair, make_node

    try:
        parse_node_id(node_id)
    except ValueError as error:
        raise InvalidArgument(f"--node: {error}") from None
    folder = Path(directory)
    target = Path(out) if out else folder / node_id
    missing = next((name for name in (CA, CA_KEY) if not (folder / name).exists()), None)
    if missing:
        raise NotFound(
            f"there is no CA in {folder.absolute()}: {missing} is missing",
            hint="create one with `nefia cert ca`, or name its directory with --directory",
        )
    signer = KeyPair(read_file(folder / CA), read_file(folder / CA_KEY))
    try:
        pair = make_node(signer, node_id, timedelta(days=days), datetime.now(UTC))
    except ValueError as error:
        raise TLSFailed(
            f"{folder / CA} and {folder / CA_KEY} cannot sign: {error}",
            hint="set --directory to where `nefia cert ca` wrote the CA",
        ) from None
    files = {KEY: pair.key, CERT: pair.certificate, CA: signer.certificate}
    write_files(target, files, replace=replace)
    line(f"Wrote {target / CERT}, {target / KEY} and {target / CA}.")
    note(
        f"Copy the three files to {node_id}, for example into /etc/nefia, as its tls_cert_file, "
        "tls_key_file and tls_ca_file. A running daemon reloads them automatically."
    )


@cert.command()
@click.argument("files", nargs=-1, required=True, type=click.Path())
@output_option
def inspect(files: tuple[str, ...], form: str) -> None:
    """Show certificates, and whether a node can use them."""
    shown = [each for file in files for each in _inspected(Path(file))]
    if form in STRUCTURED:
        STRUCTURED[form]({"certificates": shown})
        return
    for number, fields in enumerate(shown):
        if number:
            line("")
        show_fields({_label(key): _cell(value) for key, value in fields.items()})


def _inspected(path: Path) -> Iterator[dict[str, object]]:
    from nefia.tls.certificates import describe, parse_certificates, untrusted

    content = read_file(path)
    try:
        for certificate in parse_certificates(content):
            described = untrusted(partial(describe, certificate))
            yield _fields(path, described, datetime.now(UTC))
    except ValueError:
        raise TLSFailed(f"{path} {why_not_pem(content, 'certificate')}") from None


def _fields(path: Path, certificate: Description, now: datetime) -> dict[str, object]:
    from nefia.tls.certificates import why_not_node_certificate

    why_not = why_not_node_certificate(certificate)
    usages = certificate.usages
    return {
        "file": str(path),
        "subject": certificate.subject,
        "issuer": certificate.issuer,
        "serial": certificate.serial,
        "not_before": format_second(certificate.not_before.timestamp()),
        "not_after": format_second(certificate.not_after.timestamp()),
        "valid_now": certificate.not_before <= now <= certificate.not_after,
        "days_left": (certificate.not_after - now).days,
        "authority": certificate.is_ca,
        "extended_key_usages": None if usages is None else sorted(usages),
        "node_ids": sorted(certificate.node_ids),
        "for_nodes": why_not is None,
        "why_not": why_not,
        "sha256": certificate.fingerprint,
    }


def _label(key: str) -> str:
    return {"sha256": "SHA-256", "authority": "CA", "node_ids": "Node IDs"}.get(
        key, key.replace("_", " ").title()
    )


def _cell(value: object) -> object:
    return ", ".join(value) or None if isinstance(value, list) else value
