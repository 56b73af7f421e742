"""A hub's lease lapses and returns: its clients keep their sessions, and its commands restart."""

import pytest

from tests.lab import faults
from tests.lab.machines.namespace import namespaces
from tests.lab.remotes import Remotes
from tests.lab.services import command
from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns]

TIMEOUTS = {"leader_lease": "1s", "heartbeat_timeout": "4s", "election_timeout": "4s"}
"""The tunnel is kept for 2.8 s, and the guard kills the command after 1.5 s."""


@needs_wireguard
def test_a_hub_whose_daemon_was_frozen_keeps_its_tunnel(workdir) -> None:
    with Site(workdir, namespaces(raft=TIMEOUTS)) as site:
        script = f"trap '' TERM; echo $NEFIA_TERM >> {workdir}/terms; exec sleep 987"
        remotes = Remotes(site)
        remotes.form(*remotes.services(), command("app", "sh", "-c", script))
        leader = site.settle()
        hub = leader.host

        def starts():
            return (workdir / "terms").read_text().split()

        before, link = starts(), hub.run("ip", "-oneline", "link", "show", "wg0")
        with faults.freeze(leader):
            until(lambda: "fenced" in leader.log_text, "the guard kills the command")
        until(lambda: len(starts()) > len(before), "the command starts again")
        assert starts() == [*before, before[-1]]
        assert hub.run("ip", "-oneline", "link", "show", "wg0") == link
        remotes.await_replies()
        status = leader.status()
        assert [each["state"] for each in status["services"]] == ["running"] * 3
        assert "fencing" not in (status.get("warning") or "")
        assert "guard_lost" not in leader.log_text
