"""A hub's lease lapses and returns: its clients keep their sessions, and its commands restart."""

from __future__ import annotations

import json

import pytest

from tests.lab.tunnels import needs_wireguard
from tests.trials.tunnel_outage import Tunnelled
from tests.waiting import IN_GUEST, until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns]

TIMEOUTS = {"leader_lease": "1s", "heartbeat_timeout": "4s", "election_timeout": "4s"}
"""The tunnel is kept for 2.8 s, and the guard kills the command after 1.5 s."""


class WithCommand(Tunnelled):
    def _daemon(self, number):
        daemon = super()._daemon(number)
        values = json.loads(daemon.config.read_text())
        values["cluster"]["raft"] = TIMEOUTS
        daemon.config.write_text(json.dumps(values))
        return daemon

    def _services(self):
        script = f"trap '' TERM; echo $NEFIA_TERM >> {self._directory}/terms; exec sleep 987"
        return [
            *super()._services(),
            {"name": "app", "kind": "command", "run": ["sh", "-c", script]},
        ]


@needs_wireguard
@pytest.mark.skipif(IN_GUEST, reason="the guest's daemons cannot have timeouts of their own")
def test_a_hub_whose_daemon_was_frozen_keeps_its_tunnel(tmp_path) -> None:
    with WithCommand(tmp_path) as tunnelled:
        leader = tunnelled.cluster.wait_healthy()
        hub = tunnelled.network.hubs[tunnelled.cluster.daemons.index(leader)]

        def starts():
            return (tmp_path / "terms").read_text().split()

        before, link = starts(), hub.run("ip", "-oneline", "link", "show", "wg0")
        leader.pause()
        until(lambda: "fenced" in leader.log_text, "the guard kills the command")
        leader.resume()
        until(lambda: len(starts()) > len(before), "the command starts again")
        assert starts() == [*before, before[-1]]
        assert hub.run("ip", "-oneline", "link", "show", "wg0") == link
        until(tunnelled._are_all_connected, "all remote hosts reach the hub")
        status = leader.status()
        assert [each["state"] for each in status["services"]] == ["running"] * 3
        assert "fencing" not in (status.get("warning") or "")
        assert "guard_lost" not in leader.log_text
