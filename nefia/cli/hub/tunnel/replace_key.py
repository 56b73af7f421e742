"""`nefia tunnel replace-key`: gives a hub a new private key, on all members.

There are three steps: the key is written into this node's file, pushed, and the secrets are
re-encrypted. The file keeps the former key, so the hub can read every secret after each of them.
"""

import os
import stat
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import click
from msgspec import to_builtins

from nefia.api.hub.lost_machine import KeyInUse, TunnelPrepareKey, TunnelReseal
from nefia.base.atomic_files import write_atomically
from nefia.base.errors import Conflict, InvalidConfiguration, NefiaError, Permission
from nefia.cli.confirmation import confirm, with_losses_confirmed
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup, with_retries
from nefia.cli.hub.tunnel.options import service_option
from nefia.cli.hub.tunnel.requests import send
from nefia.cli.options import yes_option
from nefia.cli.output import line, note, show
from nefia.client.attempts import BETWEEN_LEADERS
lazy from nefia.cli.config import config_to_push, push_of, unchanged_push
lazy from nefia.config import Config
lazy from nefia.config.service_files import files_in_keys, files_of, is_inside
lazy from nefia.config.tunnel.hub_key import HubKeys
lazy from nefia.tls.tunnel_keys import new_private_key, public_key_of


@click.command(cls=NefiaCommand)
@service_option
@yes_option
@field_option(TunnelPrepareKey, "dry_run")
@click.option("--resume", is_flag=True, help="Finish an interrupted run. It makes no new key.")
@pass_setup
def replace_key(setup: Setup, service: str, yes: bool, dry_run: bool, resume: bool) -> None:
    """Give the hub a new private key, as after the loss of a server.

    Every client is cut off until it has a new file. The key reaches all members by a push, so this
    needs root, mTLS and the operator key. No rollback brings the old key back.
    """
    config = config_to_push(setup)
    in_use = send(setup, TunnelPrepareKey(service, dry_run=True))
    service = in_use.result.service
    path = _pushed_file(config, service)
    old = _read(path)
    if resume:
        _require_former_key(path, old)
    else:
        _require_key_in_force(path, old, in_use.result)
    for sentence in _consequences(in_use.result):
        line(sentence)
    # This shows the edits that would be pushed with the key.
    push_of(setup, config).check(is_brief=yes and not dry_run)
    if dry_run:
        note("This was a dry run, so nothing was changed.")
        show(in_use)
        return
    if resume:
        confirm("Push these changes?", yes=yes)
    else:
        question = f"Replace the key of {service}?"
        with_losses_confirmed(partial(send, setup), TunnelPrepareKey(service), question, yes=yes)
        _write(path, _with_new_key(_read(path)))
    try:
        _push_and_reseal(setup, config, service, path)
    except NefiaError, KeyboardInterrupt:
        note(
            f"{path} has the new key, but the work is not finished. No secret is lost. Run nefia "
            f"tunnel replace-key --service {service} --resume on this node."
        )
        raise
    note(f"Make links for new files with nefia tunnel reissue --service {service} --outdated.")


def _consequences(key: KeyInUse) -> Iterator[str]:
    yield (
        f"Every client of {key.service} needs a new file, and is cut off until it has one. "
        f"Peers: {key.peers}. If you are connected through {key.service}, so are you."
    )
    exposed = []
    if key.preshared_keys:
        exposed.append(
            f"preshared keys ({key.preshared_keys}): a link of nefia tunnel reissue gives a new "
            "one, and so does nefia tunnel rotate NAME"
        )
    if key.refresh_tokens:
        exposed.append(
            f"refresh tokens ({key.refresh_tokens}): revoke the client's tokens at the provider, "
            "and replace the client secret"
        )
    if key.acme_account:
        exposed.append(
            "the ACME account and the certificate's key: run nefia portal renew --new-account, and "
            "revoke the old certificate at the CA"
        )
    if exposed:
        yield "A thief of a server could read these. They keep working, so replace them too:"
        yield from (f"  {each}" for each in exposed)


def _pushed_file(config: Config, service: str) -> Path:
    paths = files_in_keys(each for each in config.services if each.name == service)
    if not paths:
        raise InvalidConfiguration(
            f"{config.path} has no tunnel {service}", hint="run the command on a server"
        )
    if paths[0] not in files_of(config) or not is_inside(config, paths[0]):
        raise InvalidConfiguration(
            f"a push does not copy {paths[0]} as the file of {service}",
            hint="move it to /etc/wireguard, and name it in no files:",
        )
    return Path(os.path.realpath(paths[0]))


def _public_key_in(content: bytes) -> str:
    private_key = HubKeys.of(content).present
    return public_key_of(private_key) if private_key else ""


def _require_key_in_force(path: Path, content: bytes, in_use: KeyInUse) -> None:
    """Otherwise the file would not keep the key that has sealed the secrets."""
    if _public_key_in(content) != in_use.public_key:
        raise Conflict(
            f"{path} does not have the PrivateKey that {in_use.service} has on the leader",
            hint="after an interrupted run, add --resume. If a hook sets the key, write it into "
            "the file instead. Otherwise run the command on the leader",
        )


def _require_former_key(path: Path, content: bytes) -> None:
    if not HubKeys.of(content).former:
        raise Conflict(f"the key in {path} has not been replaced", hint="leave out --resume")


def _with_new_key(content: bytes) -> bytes:
    return HubKeys.of(content).replaced_by(new_private_key()).written_into(content)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise Permission(f"{path} cannot be read: {error.strerror}") from None


def _write(path: Path, content: bytes) -> None:
    try:
        write_atomically(path, content, stat.S_IMODE(path.stat().st_mode), owner_of=path)
    except OSError as error:
        raise Permission(f"{path} cannot be written: {error.strerror}") from None


def _push_and_reseal(setup: Setup, config: Config, service: str, path: Path) -> None:
    public_key = _public_key_in(_read(path))
    push = push_of(setup, config)
    checked = push.check(is_brief=True)
    if checked.result.unchanged:
        pushed = to_builtins(unchanged_push(checked.result))
    else:
        pushed = push.commit(checked.result.version, "").json
    # A new leader may still be installing the files.
    attempt = partial(setup.call, TunnelReseal(public_key, service))
    resealed = with_retries(attempt, setup.timeout, transient=(*BETWEEN_LEADERS, Conflict))
    line(f"The public key of {service} is now {public_key}.")
    line(
        f"Re-encrypted: preshared keys ({resealed.preshared_keys}), other secrets "
        f"({resealed.secrets})."
    )
    show(pushed | {"public_key": public_key})
