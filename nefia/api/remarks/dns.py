"""The leader's warnings about the upstreams of its name server."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import StatusWarning

_REMEDY = (
    "Check that the name server runs, and that it accepts queries from each node's own address. "
    "`nefia tunnel dns on` sets other upstreams, and needs no new files."
)


class UpstreamsFail(StatusWarning, tag="tunnel_dns_fails"):
    """The hub's name server has no working upstream for some names. The hub does not move."""

    says = "{service}: its devices cannot resolve {names}, since {why}"
    headline = "{service}: its devices cannot resolve {names}"
    remedy = _REMEDY
    scope = "cluster"
    is_outage = True
    is_partial = True
    subject_fields = ("service", "names")
    service: Public[str]
    names: Public[str]
    """Which names, in words."""
    why: Public[str]
    """What each upstream does."""


class UpstreamFails(StatusWarning, tag="tunnel_dns_upstream_fails"):
    """One upstream of the hub's name server does not work, but another one does."""

    says = "{service}: the upstream name server {address} {why}; another one still answers"
    remedy = _REMEDY
    scope = "cluster"
    subject_fields = ("service", "address")
    service: Public[str]
    address: Public[str]
    why: Public[str]
    """What it does instead of answering."""
