"""The one default of a tunnel that the portal's administrators may change: its name servers."""

from typing import Annotated

from msgspec import Meta, Struct

from nefia.api.hub.access_answers import Advice
from nefia.api.hub.portal import WithSecret
from nefia.api.hub.tunnels import MAX_DNS


class NameServers(Struct):
    """What the tunnel's files say about names, unless a device has its own setting."""

    dns: tuple[str, ...]
    """The name servers and search domains."""
    warnings: tuple[str, ...] = ()
    """Each name server that the access rules drop, with the rule that would open it."""
    hub: str | None = None
    """The hub's address, if it answers DNS itself."""
    advice: tuple[Advice, ...] = ()
    """The `warnings`, each with its remedy apart if the portal can carry that out."""


class PortalNameServers(WithSecret[NameServers]):
    """Return the default name servers of the portal's tunnel. For administrators."""

    action = "portal_name_servers"
    reads_only = True


class PortalSetNameServers(WithSecret[NameServers]):
    """Replace the default name servers of the portal's tunnel. For administrators."""

    action = "portal_set_name_servers"

    dns: Annotated[tuple[str, ...], Meta(max_length=MAX_DNS)] = ()
    """The name servers and search domains. With none, files leave a device's own in place."""
