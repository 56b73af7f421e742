"""`nefia tunnel connections`: shows how current each standby's copy of the open connections is."""

import click

from nefia.api.cluster import ServiceList
from nefia.api.services import StandbyCopy
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.output import note, show_data, show_table


@click.command(cls=NefiaCommand)
@pass_setup
def connections(setup: Setup) -> None:
    """Show which open connections would survive a failover.

    Each row is one standby's copy of the connections through a gateway. OPEN is how many the
    leader has to copy, and COPIED how many the standby holds. BEHIND is how long the oldest change
    that it lacks has waited.
    """
    rows = [
        (each.name, each.detail.open_connections, copy)
        for each in setup.call(ServiceList()).services
        if each.detail
        for copy in each.detail.copies or ()
    ]
    data = [{"service": name, "open": count, "copy": copy} for name, count, copy in rows]
    if show_data({"copies": data}):
        return
    show_table(
        ("SERVICE", "STANDBY", "OPEN", "COPIED", "BEHIND", "ERROR"),
        ((name, it.node_id, count, it.connections, _lag(it), it.error) for name, count, it in rows),
    )
    if not rows:
        note("No standby has a copy now. During a failover, try again in a moment.")
        note("Connections are copied only for a running gateway with nat_source or nat: false.")


def _lag(copy: StandbyCopy) -> str:
    return "incomplete" if copy.behind_ms is None else f"{copy.behind_ms}ms"
