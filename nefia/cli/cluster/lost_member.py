"""What `remove-peer --revoke` tells the operator about a lost or stolen machine.

A thief may have used the machine to make sign-in links, invitations, passkeys or VPN peers. Each of
these records its *origin*, the member on which it was made, unless an older version made it.
`show_access` lists what the revocation has ended, and what the operator still has to check.

The thief also has the secrets on the disk. `show_secrets` says how to replace each of them.
"""

from collections.abc import Iterator
from shlex import quote

from nefia.api.hub.lost_machine import MadeAccess, MemberAccess
from nefia.api.values import MAX_PAGE_RECORDS
from nefia.base.errors import NefiaError
from nefia.cli.framework import Setup
from nefia.cli.output import note
from nefia.cli.paging import all_pages
lazy from nefia.config import ServiceConfig
lazy from nefia.config.schema.keys import values_of
lazy from nefia.config.service_files import channels_file

_PUSH = "then nefia config push"
_CURES = {
    "config": "the hub's key and the preshared keys in {value}: nefia tunnel replace-key "
    "--service {service}",
    "client_secret_file": "the client secret in {value}: get a new one from the provider, " + _PUSH,
    "recheck": "the refresh tokens: revoke the client's tokens at the provider",
    "acme.directory": "the ACME account and the certificate's key: nefia portal renew "
    "--new-account, and revoke the old certificate at the CA",
    "tls_key_file": "the TLS key in {value}: replace it and revoke its certificate, " + _PUSH,
    "token_file": "the tokens in {value}: replace them here and at the senders, " + _PUSH,
    "secret_file": "the secret in {value}: replace it here and at the receiver, " + _PUSH,
    "headers_file": "the headers in {value}: replace them here and at the receiver, " + _PUSH,
    "env": "any secret in env: replace it, " + _PUSH,
    "files": "any secret in its files: replace it, " + _PUSH,
}
"""For each setting of a service that implies a secret: the secret, and how to replace it. A name
here also matches a nested setting, so `recheck` matches `openid.recheck`.
"""


def access_made_on(setup: Setup, node_id: str) -> list[MadeAccess] | None:
    """Return what was or may have been made on the member, or None if the leader does not say."""
    try:
        return all_pages(setup, MemberAccess(node_id, MAX_PAGE_RECORDS)).result.made
    except NefiaError:
        return None


def show_access(
    node_id: str, before: list[MadeAccess] | None, after: list[MadeAccess] | None
) -> None:
    """Compare the lists from before and after the revocation. Either may be missing."""
    if after is None and before is not None:  # A leader that has removed itself has nobody to ask.
        after = [each for each in before if each.kind == "peer" or each.origin is None]
    if after is None:
        note(
            f"The leader could not list the access that was granted on {node_id}. Check nefia "
            "portal sign-ins, nefia portal passkeys, nefia tunnel invitations and nefia tunnel "
            "list."
        )
        return
    grants = [each for each in after if each.kind != "peer"]
    ended = [it for it in before or () if it.kind != "peer" and it.origin and it not in grants]
    _show_list(f"These were made on {node_id}, and have ended:", [*map(_named, ended)])
    _show_list(
        f"These still work, and may have been made on {node_id}. End those that you do not know:",
        [f"{_named(each)}: {_command_to_end(each)}" for each in grants],
    )
    peers = [each for each in after if each.kind == "peer"]
    _show_list(
        f"These peers were added or got their key on {node_id}. Remove those that you do not know:",
        [f"{each.name}: {_command_to_end(each)}" for each in peers if each.origin],
    )
    if unknown := sum(each.origin is None for each in peers):
        note(f"Peers of unknown origin: {unknown}. Check them in nefia tunnel list.")


def _named(made: MadeAccess) -> str:
    return f"the {made.kind.replace('_', '-')} of {made.name}"


def _command_to_end(made: MadeAccess) -> str:
    match made.kind:
        case "peer":
            return f"nefia tunnel remove --service {made.service} {quote(made.name)}"
        case "invitation":
            return f"nefia tunnel uninvite --service {made.service} {quote(made.name)}"
        case "passkey":
            return f"nefia portal revoke-passkey {made.id}"
        case "link" | "sign_in":
            return f"nefia portal sign-out {made.id}"


def show_secrets(setup: Setup, node_id: str) -> None:
    """List the secrets of the lost server, assuming that it had the same services as this node."""
    held = [
        "the operator key: nefia cert operator-key --replace",
        "the CA key, if cluster-ca-key.pem was on it: nefia cert rotate-ca",
    ]
    try:
        config = setup.load()
    except NefiaError as error:
        held.append(f"the services' keys and tokens, which cannot be listed: {error.message}")
    else:
        held += [secret for service in config.services for secret in _secrets_of(service)]
        if config.path and channels_file(config).exists():
            held.append("the alert channels' URLs: revoke them, then nefia alerts remove and add")
        if not config.services:
            held.append("the services' keys and tokens, if any: this node has no services")
    _show_list(f"Unless {node_id} was a witness, it held these secrets. Replace them:", held)
    note(
        "Any member also holds all tasks, sessions and kv values. See docs/operate/lost-machine.md."
    )


def _secrets_of(service: ServiceConfig) -> Iterator[str]:
    for key, value in values_of(service):
        for ending, cure in _CURES.items():
            if value and f".{key}".endswith(f".{ending}"):
                yield f"{service.name}: {cure.format(service=service.name, value=value)}"


def _show_list(title: str, items: list[str]) -> None:
    if items:
        note(title)
    for item in dict.fromkeys(items):
        note(f"  {item}")
