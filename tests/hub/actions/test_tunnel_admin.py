"""The requests about a tunnel's peers."""

from pathlib import Path

import pytest

from nefia.base.errors import Conflict
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.lab.hosts import Host
from tests.lab.tunnels import needs_wireguard
from tests.state.peers import key
from tests.waiting import until


@pytest.mark.end_to_end
@pytest.mark.netns
@needs_wireguard
def test_a_peer_is_added_only_if_needed(tmp_path: Path) -> None:
    with Host() as host:
        daemon = Daemon(tmp_path, "node-1", "127.0.0.1:9700", prefix=host.prefix)
        where = ("--endpoint", "192.0.2.10:51820", "--directory", str(tmp_path))
        host.run(*daemon.argv("tunnel", "init", "--network", "10.77.0.0/24", *where))
        with (tmp_path / "wg0.conf").open("a") as file:
            file.write(f"[Peer] # old\nPublicKey = {key('old')}\nAllowedIPs = 10.77.0.9\n")

        def add(name: str, of: str, **more: object) -> dict:
            return daemon.call("tunnel_add", name=name, public_key=key(of), if_needed=True, **more)

        def differences(name: str, of: str, **more: object) -> dict[str, tuple[str, str]]:
            result = add(name, of, **more)
            assert not result["changed"]
            return {e["setting"]: (e["has"], e["asked"]) for e in result["differences"]}

        with Cluster([daemon]).form():
            until(lambda: daemon.status()["services"][0]["state"] == "running", "the hub runs")
            first = add("anna", "a", request_id="first", keepalive=25)
            assert (first["changed"], first["in_effect"]) == (True, True)
            assert "differences" not in first
            assert add("anna", "a", request_id="first", keepalive=25) == first, "a retry"

            assert differences("anna", "a", allowed_ips=["10.77.0.2"], keepalive=25) == {}
            assert differences("old", "old", allowed_ips=["10.77.0.9"]) == {}
            assert differences("anna", "b") == {"public_key": (key("a"), key("b"))}
            assert differences("bert", "a") == {"name": ("anna", "bert")}
            assert differences(
                "anna", "a", allowed_ips=["10.77.0.3"], preshared_key=key("p"), expires="1h"
            ) == {
                "allowed_ips": ("10.77.0.2/32", "10.77.0.3/32"),
                "preshared_key": ("none", "set"),
                "expires": ("none", "set"),
            }
            assert daemon.call("tunnel_list")["peers"][0] == first["peer"]
            events = daemon.call("history")["events"]
            assert [each["code"] for each in events if each["kind"] == "tunnel"] == ["peer_changed"]

            daemon.call("tunnel_disable", name="anna")
            assert differences("anna", "a") == {"state": ("disabled", "active")}
            daemon.call("tunnel_remove", name="anna")
            with pytest.raises(Conflict, match="removed for good"):
                add("anna", "a")
            assert add("anna", "b")["changed"]
