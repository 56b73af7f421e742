"""The command that sets up a hub's name server."""

from nefia.base.errors import InvalidArgument
from nefia.state.commands.command import Command
from nefia.state.records import TunnelDns
from nefia.state.validation import not_empty


class SetTunnelDns(Command, frozen=True, tag=84):
    """Replace a tunnel's `TunnelDns`, or with None delete it."""

    action = "tunnel_dns"
    level = 8

    service: str
    dns: TunnelDns | None

    def check(self) -> None:
        not_empty("service", self.service)
        if self.dns is not None:
            self.dns.check()
            if self.dns.service != self.service:
                raise InvalidArgument("These are the settings of another tunnel.")
