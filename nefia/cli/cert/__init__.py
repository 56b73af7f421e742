"""`nefia cert`: create, inspect and replace the CA, node certificates and the operator key.

The *operator key* signs configuration pushes and CA rotations. A node *pins* that key by keeping
its public half beside nefia.yaml, and accepts only what the pinned key has signed.
"""

import os
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import click

from nefia.base.errors import Conflict, InvalidArgument, NotFound, TLSFailed
from nefia.base.text import format_second, parse_node_id
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.options import duration
from nefia.cli.output import line, note, show, show_data, show_fields
from nefia.tls.keystore import (
    CA,
    CA_KEY,
    CERT,
    KEY,
    OPERATOR_KEY,
    OPERATOR_PIN,
    read_file,
    tls_paths,
    why_not_pem,
    write_files,
)
lazy from nefia.config import require_config
lazy from nefia.tls import operator_key as keys
lazy from nefia.tls.certificates import (
    Description,
    KeyPair,
    describe,
    make_ca,
    make_node,
    parse_certificates,
    untrusted,
    why_not_in_chain,
)
lazy from nefia.tls.context import require_working_files

MAX_DAYS = 36_500
MIN_LIFETIME_SECONDS = 60
_LABELS = {
    "sha256": "SHA-256",
    "key_sha256": "Key SHA-256",
    "authority": "CA",
    "node_ids": "Node IDs",
}
days_option = click.IntRange(1, MAX_DAYS)


@click.group(cls=Group)
def cert() -> None:
    """Create, inspect and replace certificates for mTLS between nodes."""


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
    try:
        pair = make_ca(name, timedelta(days=days), datetime.now(UTC))
    except ValueError as error:
        raise InvalidArgument(f"--name {name!r} cannot be used: {error}") from None
    folder = Path(directory)
    # Never overwrite a CA: no node would trust its replacement.
    write_files(folder, {CA_KEY: pair.key, CA: pair.certificate})
    written = {"ca_file": folder / CA, "ca_key_file": folder / CA_KEY}
    show(written, f"Wrote {folder / CA} and {folder / CA_KEY}.")
    note(
        f"Every node needs {CA}. Anyone with {CA_KEY} can add nodes, so guard it. Certificates "
        "renew themselves only if a member has it.\nNext: nefia cert issue --node ID"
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
@click.option(
    "--lifetime",
    metavar="DURATION",
    callback=duration,
    help="A lifetime such as 10m, instead of --days.",
)
@click.option("--replace", is_flag=True, help="Replace an existing certificate.")
@click.option(
    "--witness/--no-witness",
    default=None,
    help="Mark the certificate as belonging to a witness, which gets no pushed files. --replace "
    "keeps the mark by default.",
)
def issue(
    node_id: str,
    directory: str,
    out: str | None,
    days: int,
    lifetime: float | None,
    replace: bool,
    witness: bool | None,
) -> None:
    """Issue a node's certificate and key.

    Writes the three files that tls_cert_file, tls_key_file and tls_ca_file name.
    """
    try:
        parse_node_id(node_id)
    except ValueError as error:
        raise InvalidArgument(f"--node: {error}") from None
    lasts = timedelta(days=days)
    if lifetime is not None:
        if not MIN_LIFETIME_SECONDS <= lifetime <= timedelta(days=MAX_DAYS).total_seconds():
            raise InvalidArgument(f"--lifetime must be from 1m to {MAX_DAYS} days")
        lasts = timedelta(seconds=lifetime)
    folder = Path(directory)
    target = Path(out) if out else folder / node_id
    missing = next((name for name in (CA, CA_KEY) if not (folder / name).exists()), None)
    if missing:
        raise NotFound(
            f"there is no CA in {folder.absolute()}: {missing} is missing",
            hint="create one with `nefia cert ca`, or name its directory with --directory",
        )
    signer = KeyPair(read_file(folder / CA), read_file(folder / CA_KEY))
    is_role_known = witness is not None or (target / CERT).exists()
    if witness is None:
        witness = replace and _is_of_witness(target / CERT)
    try:
        pair = make_node(signer, node_id, lasts, datetime.now(UTC), is_witness=witness)
    except ValueError as error:
        raise TLSFailed(
            f"{folder / CA} and {folder / CA_KEY} cannot sign: {error}",
            hint="set --directory to where `nefia cert ca` wrote the CA",
        ) from None
    require_working_files(
        certificate=pair.certificate,
        key=pair.key,
        ca=signer.certificate,
        what=f"a certificate from {folder / CA}",
        hint="create another CA with `nefia cert ca`",
    )
    files = {KEY: pair.key, CERT: pair.certificate, CA: signer.certificate}
    write_files(target, files, replace=replace)
    show(tls_paths(target), f"Wrote {target / CERT}, {target / KEY} and {target / CA}.")
    note(
        f"Copy the three files to {node_id}, for example into /etc/nefia, as its tls_cert_file, "
        "tls_key_file and tls_ca_file. A running daemon reloads them automatically."
    )
    if replace and not witness and not is_role_known:
        note(
            f"The certificate is for a node that runs services. If {node_id} is a witness, repeat "
            "with --witness."
        )


def _is_of_witness(path: Path) -> bool:
    try:
        certificates = parse_certificates(path.read_bytes())
        return untrusted(lambda: any(describe(each).is_witness for each in certificates))
    except OSError, ValueError:
        return False


@cert.command("rotate-ca")
@click.option(
    "--confirm",
    "confirmed",
    metavar="KEY",
    multiple=True,
    help="Confirm a member's key by its SHA-256 instead of at a prompt. Repeat it for each member.",
)
@click.option(
    "--without",
    metavar="ID",
    multiple=True,
    help="Leave this node out: a member is locked out, and an invited node loses its invitation.",
)
@click.option("--dry-run", is_flag=True, help="Show the members' keys, and change nothing.")
@pass_setup
def rotate_ca(
    setup: Setup, confirmed: tuple[str, ...], without: tuple[str, ...], dry_run: bool
) -> None:
    """Replace a lost or stolen CA on all members, without an outage.

    Shows the members' keys, and certifies them with a new CA once you have confirmed them. Absent
    members are locked out, and must be invited again. It needs the operator key on this node.
    """
    from nefia.cli.cert.rotation import rotate_ca

    rotate_ca(setup, confirmed, without, dry_run=dry_run)


@cert.command("operator-key")
@click.option("--pin", metavar="PUBLIC-KEY", help="Trust this key, which another member printed.")
@click.option("--replace", is_flag=True, help="Replace the key that this node has or trusts.")
@pass_setup
def operator_key(setup: Setup, pin: str | None, replace: bool) -> None:
    """Create, show or trust the key that signs pushes and CA rotations.

    `cluster init --tls` and `cluster join` do this by themselves. In any other cluster, run it on
    one member, and the line that it prints on all others.
    """
    directory = require_config(setup.config, os.environ).absolute().parent
    has_pin = (directory / OPERATOR_PIN).exists()
    has_key = (directory / OPERATOR_KEY).exists()
    if pin is not None:
        given = keys.parse_public_key(pin)
        if has_pin and not replace and keys.require_pin(directory) != given:
            raise Conflict(
                f"{directory / OPERATOR_PIN} pins another operator key", hint="add --replace"
            )
        is_stale = has_key and keys.require_key(directory).public_key() != given
        if is_stale and not replace:
            raise Conflict(f"{directory / OPERATOR_KEY} is another key", hint="add --replace")
        write_files(directory, {OPERATOR_PIN: keys.pin_of(given)}, replace=True)
        public_key = keys.format_public_key(given)
        result = {"public_key": public_key, "changed": replace or not has_pin}
        show(result, f"This node trusts the operator key {public_key}.")
        if is_stale:
            (directory / OPERATOR_KEY).unlink()
            line(f"Removed {directory / OPERATOR_KEY}, which was the previous key.")
        return
    if replace or not (has_pin or has_key):
        write_files(directory, keys.new_files(), replace=True)
        note(f"Wrote {OPERATOR_KEY} and {OPERATOR_PIN} to {directory}. Back up {OPERATOR_KEY}.")
    elif not has_pin:
        own = keys.require_key(directory).public_key()
        write_files(directory, {OPERATOR_PIN: keys.pin_of(own)})
    public_key = keys.format_public_key(keys.require_pin(directory))
    result = {"public_key": public_key, "changed": replace or not has_pin}
    show(result, f"nefia cert operator-key --pin {public_key}{' --replace' if replace else ''}")
    note(
        "Run that line as root on every other member. It holds no secret. To let a member sign "
        f"too, copy {OPERATOR_KEY} beside its nefia.yaml, with the mode 0600."
    )


@cert.command()
@click.argument("files", nargs=-1, required=True, type=click.Path())
def inspect(files: tuple[str, ...]) -> None:
    """Show certificates, and whether a node can use them.

    It judges the usages of each certificate, and of its CAs as far as they are in FILES. Only
    `nefia config check` tries a node's files in a handshake.
    """
    found = [(path, each) for path in map(Path, files) for each in _described(path)]
    known = [each for _, each in found]
    now = datetime.now(UTC)
    shown = [_fields(path, each, why_not_in_chain(each, known), now) for path, each in found]
    if show_data({"certificates": shown}):
        return
    for number, fields in enumerate(shown):
        if number:
            line("")
        show_fields({_label(key): _cell(value) for key, value in fields.items()})


def _described(path: Path) -> Iterator[Description]:
    content = read_file(path)
    try:
        for certificate in parse_certificates(content):
            yield untrusted(partial(describe, certificate))
    except ValueError:
        raise TLSFailed(f"{path} {why_not_pem(content, 'certificate')}") from None


def _fields(
    path: Path, certificate: Description, why_not: str | None, now: datetime
) -> dict[str, object]:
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
        "key_sha256": certificate.key_fingerprint,
    }


def _label(key: str) -> str:
    return _LABELS.get(key, key.replace("_", " ").title())


def _cell(value: object) -> object:
    if isinstance(value, list):
        return ", ".join(value) or None
    return value
