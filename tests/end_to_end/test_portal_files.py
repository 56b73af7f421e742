"""A certificate that the portal could not start with is refused by a push, and shows in status."""

import pytest

from tests.lab.hosts import TOOLS, needs
from tests.manual.machines import manual_site
from tests.services.reactor.certificates import certified
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs(*TOOLS, "wg", "wireguard-go")]

CERTIFICATE = "/etc/nefia/portal-cert.pem"


def test_a_bad_renewal_on_the_pushing_node(tmp_path):
    good, other = (certified(tmp_path / name) for name in "ab")
    with manual_site(tmp_path, count=1) as site:
        [node] = site.machines
        node.init_hub()
        files = f"--cert {good.cert} --key {good.key}"
        node.type(f"nefia portal init https://127.0.0.1 {files} --user nobody")
        node.found()

        def warns() -> bool:
            return "service_cannot_start" in [it["code"] for it in node.status()["remarks"]]

        node.install(CERTIFICATE, other.cert.read_text(), 0o644)
        refused = node.cli("config", "push", "--yes")
        assert refused.returncode
        assert "refused by node-1" in refused.stderr
        assert CERTIFICATE in refused.stderr

        # Once it is loaded, it is an old fault, which must not block the push of another change.
        node.type("systemctl reload nefia")
        until(warns, "status warns")
        assert node.cli("cluster", "status", "--check").returncode
        assert site.serving() is node
        node.type("nefia config push --yes")

        node.install(CERTIFICATE, good.cert.read_text(), 0o644)
        node.type("nefia config push --yes")
        until(lambda: not warns(), "the warning ends")
