"""Stores the settings of the hubs' name servers. They are too few to count against the limit."""

from nefia.base.errors import InvalidArgument, TooLarge
from nefia.state.commands import SetTunnelDns
from nefia.state.records import Outcome, Refusal, TimeOutcome, TunnelDns
from nefia.state.tunnels.peers import Tunnels

MAX_TUNNELS_WITH_DNS = 16


def set_dns(tunnels: Tunnels, command: SetTunnelDns) -> Outcome:
    table = tunnels.of(TunnelDns)
    try:
        command.check()
    except (InvalidArgument, TooLarge) as error:
        return Refusal(error.code, error.message)
    is_on = command.service in table.records
    if command.dns is None:
        if is_on:
            table.remove(command.service)
    elif is_on or len(table.records) < MAX_TUNNELS_WITH_DNS:
        table.store(command.dns)
    else:
        return Refusal("too_large", f"{MAX_TUNNELS_WITH_DNS} tunnels answer DNS already.")
    return TimeOutcome()
