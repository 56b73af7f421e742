"""`nefia portal`: sets up the portal, and manages who is signed in to it."""

import click

from nefia.cli.framework import Group
from nefia.cli.hub.portal import passkeys, rechecks, sign_ins
from nefia.cli.hub.portal.renew import renew
from nefia.cli.hub.portal_init import init

COMMANDS = (
    init,
    renew,
    passkeys.list_passkeys,
    passkeys.revoke_passkey,
    rechecks.list_rechecks,
    rechecks.confirm_losses,
    sign_ins.list_sign_ins,
    sign_ins.login,
    sign_ins.sign_out,
)


@click.group(cls=Group, commands=COMMANDS)
def portal() -> None:
    """Set up the web pages on which people get their VPN access, and sign in to them."""
