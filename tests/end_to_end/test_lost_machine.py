"""A server is lost, and the operator follows docs/operate/lost-machine.md."""

import re
import socket

import pytest

from nefia.config.tunnel.hub_key import HubKeys
from tests.lab import faults
from tests.lab.hosts import TOOLS, needs, socket_on
from tests.manual.machines import connected, manual_site
from tests.services.reactor.certificates import certified

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs(*TOOLS, "wg-quick", "wireguard-go")]

FILE = "/etc/wireguard/wg0.conf"


def connects(site, file, seconds=30):
    """Tell whether a client with this file reaches the hub's address within the tunnel."""
    hub = site.serving().host
    laptop = site.machines[-1]
    address = re.search(r"inet (\S+)/", hub.run("ip", "address", "show", "wg0"))[1], 4711
    with (
        hub.call(socket.create_server, address),
        connected(laptop, file),
        socket_on(laptop.host) as probe,
    ):
        probe.settimeout(seconds)
        return probe.connect_ex(address) == 0


def keys_of(node):
    return HubKeys.of(node.path(FILE).read_bytes())


@pytest.mark.timeout(600)
def test_a_new_key_survives_a_failover_and_a_rollback(tmp_path):
    certificate = certified(tmp_path / "portal")
    with manual_site(tmp_path, count=4) as site:
        first, second, third, _laptop = site.machines
        first.init_hub()
        files = f"--cert {certificate.cert} --key {certificate.key}"
        first.type(f"nefia portal init https://127.0.0.1 {files} --user nobody")
        first.found()
        second.join(first)
        third.join(first)
        first.type("nefia config push --yes")
        old_file = first.type("nefia tunnel add laptop --preshared-key")
        assert "PresharedKey" in old_file
        assert connects(site, old_file)
        stolen = keys_of(first).present
        stolen_text = first.path(FILE).read_text()

        preview = second.ok("tunnel", "replace-key", "--dry-run")
        assert preview.startswith("Every client of wg0 needs a new file")
        assert "preshared keys (1)" in preview
        assert "loss_not_accepted" in second.refused("tunnel", "replace-key")
        assert "has not been replaced" in second.cli("tunnel", "replace-key", "--resume").stderr
        assert keys_of(second).present == stolen
        replaced = second.ok("tunnel", "replace-key", "--yes")
        assert "Re-encrypted: preshared keys (1)" in replaced
        keys = keys_of(second)
        assert keys.former == (stolen,)
        assert stolen not in replaced
        assert keys.present not in replaced
        assert "preshared keys (0)" in second.ok("tunnel", "replace-key", "--resume", "--yes")
        assert keys_of(second) == keys
        assert "tunnel_needs_restart" not in str(site.serving().status())
        assert not connects(site, old_file, seconds=2)

        # The same preshared key, so the hub must have opened what its old key had sealed.
        public_key = re.search(r"is now (\S+=)", replaced)[1]
        new_file = re.sub(r"PublicKey = \S+", f"PublicKey = {public_key}", old_file)
        assert connects(site, new_file)
        with faults.kill(site.serving()):
            assert connects(site, new_file)
        site.cluster.wait_healthy()

        # A push of the old file is refused, and a rollback brings back all but the key.
        new_text = third.path(FILE).read_text()
        third.install(FILE, stolen_text, 0o600)
        assert "replace-key has replaced" in third.cli("config", "push", "--yes").stderr
        third.install(FILE, new_text + "# An edit.\n", 0o600)
        third.type("nefia config push --yes")
        assert "the present key stays" in first.ok("config", "rollback", "1", "--yes")
        assert [node.path(FILE).read_text() for node in (first, second, third)] == [new_text] * 3
        assert connects(site, new_file)
        assert not connects(site, old_file, seconds=2)

        site.cluster.lead_with(first)
        site.serving()
        third.type("nefia tunnel add backdoor")
        third.type("nefia tunnel invite guest --owner guest")
        third.type("nefia portal login thief")
        second.type("nefia portal login honest")
        third.kill()
        report = first.ok("cluster", "remove-peer", "node-3", "--revoke", "--force")
        assert "have ended:\n  the invitation of guest\n  the link of thief\n" in report
        assert "backdoor: nefia tunnel remove --service wg0 backdoor" in report
        assert "nefia tunnel replace-key --service wg0" in report
        assert "the TLS key in /etc/nefia/" in report
        assert not re.search("laptop|honest", report)
        assert [it["name"] for it in first.call("sign_in_list")["sign_ins"]] == ["honest"]
        assert first.call("tunnel_invitations")["invitations"] == []
        again = first.ok("cluster", "remove-peer", "node-3", "--revoke", "--if-needed")
        assert "backdoor" in again
        assert connects(site, first.type("nefia tunnel rotate laptop"))
