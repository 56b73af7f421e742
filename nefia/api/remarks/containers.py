"""The faults about containers and units that a service starts."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import KeyMissing


class ContainersNotFenced(KeyMissing, tag="containers_not_fenced"):
    """A command or hook starts containers, which nefia cannot stop.

    They belong to Docker or Podman, so killing the service's processes leaves them running. A
    service has this fault if it ran before 0.10.0, or if its script was edited in place.
    """

    headline = "the containers of {service} are not fenced"
    remedy = (
        "Run the containers as `kind: compose`, which fences them. Add `accept_unfenced: true` "
        "only if two copies at once do no harm. Look for leftovers with `docker ps` on each node."
    )
    service: Public[str]
    key: Public[str]
    """`run` or `on_promote`."""

    says = (
        "{key} of {service} starts containers, which are not fenced, so after a switchover or a "
        "failover they may run on two nodes"
    )
    advice = "run them as kind: compose, or add accept_unfenced: true if two copies do no harm"


class UnitNotFenced(KeyMissing, tag="unit_not_fenced"):
    """A command or hook starts a systemd unit, which nefia neither gates nor fences.

    A service has this fault if it ran before 0.10.0, or if its script was edited in place.
    """

    headline = "the unit that {service} starts is not fenced"
    remedy = (
        "List the unit as `kind: systemd`, which fences it. Add `accept_unfenced: true` only if it "
        "ends by itself, or if two copies at once do no harm."
    )
    service: Public[str]
    key: Public[str]
    """`run` or `on_promote`."""

    says = (
        "{key} of {service} starts a systemd unit, which is not fenced, so after a switchover or a "
        "failover it may run on two nodes"
    )
    advice = "list it as kind: systemd, or add accept_unfenced: true if two copies do no harm"
