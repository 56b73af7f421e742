"""`nefia portal renew`: has the portal order its certificate now."""

import click

from nefia.api.hub.acme import RenewPortalCertificate
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.tunnel.requests import send
from nefia.cli.options import timeout_option
from nefia.cli.output import show


@click.command(cls=NefiaCommand)
@field_option(RenewPortalCertificate, "new_account")
@timeout_option
@pass_setup
def renew(setup: Setup, new_account: bool) -> None:
    """Order a certificate by ACME now, as after opening port 80.

    The portal renews it by itself otherwise. Each order counts against the CA's rate limits.
    """
    answer = send(setup, RenewPortalCertificate(new_account=new_account))
    until = answer.result.not_before
    when = f"at {until}, since the CA has asked for a pause" if until else "now"
    show(answer, f"A certificate is due {when}. The leader's status warns if the order fails.")
