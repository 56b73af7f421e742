"""The notice about containers that a service starts."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import Notice


class ContainersNotFenced(Notice, tag="containers_not_fenced"):
    """A command or hook starts containers through Docker, which nefia cannot stop.

    They are children of Docker's daemon, so killing the service's processes leaves them running.
    """

    headline = "the containers of {service} are not fenced"
    remedy = (
        "Run the containers as `kind: compose`, which fences them. Keep the command only if "
        "two copies at once do no harm, and look for leftovers with `docker ps` on each node."
    )
    service: Public[str]
    key: Public[str]
    """`run` or `on_promote`."""

    says = (
        "{key} of {service} starts containers through Docker, which are not fenced, so after a "
        "switchover or a failover they may run on two nodes"
    )
    advice = "run the containers as kind: compose"
