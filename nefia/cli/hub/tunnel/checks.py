"""The checks with which a command ends after its change. None of them fails the command."""

from contextlib import suppress

from nefia.api.hub.probes import NameServerCheck
from nefia.api.hub.tunnels import TunnelList
from nefia.base.errors import NefiaError
from nefia.cli.framework import Setup
from nefia.cli.hub.probe import note_test
from nefia.cli.output import note


def check_name_servers(setup: Setup, service: str, device: str = "") -> None:
    """Warn if the rules drop a name server or a whole route of this device, or else of any."""
    with suppress(NefiaError):  # The change is made, and this is only advice.
        found = setup.call(NameServerCheck(device, service))
        for warning in (*found.warnings, *found.routes):
            note(f"warning: {warning}")


def check_imported(setup: Setup, service: str) -> None:
    """Test the path of one device. Imported devices mostly share their routes and name servers."""
    check_name_servers(setup, service)
    with suppress(NefiaError):
        page = setup.call(TunnelList(service=service, state="active", limit=1))
        note_test(setup, page.hub.service, page.peers[0].name if page.peers else "")
