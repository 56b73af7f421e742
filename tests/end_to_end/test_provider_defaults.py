"""A real portal and its provider: rechecks by default, after an upgrade, and a new issuer."""

from contextlib import ExitStack, contextmanager

import httpx2
import pytest

from tests.lab import faults
from tests.lab.hosts import needs_hosts
from tests.lab.laptops import Tunnel
from tests.lab.machines.namespace import namespaces
from tests.lab.site import Site
from tests.lab.tcp import connects
from tests.lab.tunnels import needs_wireguard
from tests.portal.provider import CLIENT, FakeProvider
from tests.waiting import LIMIT_SECONDS, at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_hosts, needs_wireguard]

URL = "http://127.0.0.1:8000"


class Hub:
    """One machine, which also has the providers and the browser."""

    def __init__(self, site):
        self.site = site
        [self.node] = site.machines
        self._tunnel = Tunnel(site.directory).service()
        self.provider = self.add_provider()

    def add_provider(self):
        provider = FakeProvider()
        provider.secret = None
        self.node.host.call(self.site.add(ExitStack()).enter_context, provider)
        return provider

    def configure(self, **keys):
        openid = {"issuer": self.provider.issuer, "client_id": CLIENT, "staff": ["staff"]} | keys
        portal = {"name": "portal", "kind": "portal", "url": URL, "listen": "127.0.0.1:8000"}
        self.node.configure(services=[self._tunnel, portal | {"user": "nobody", "openid": openid}])

    def wait(self):
        self.site.serving()
        at_leisure(lambda: connects(self.node.host, "127.0.0.1", 8000), "the portal listens")

    def restart(self):
        with faults.stop(self.node):
            pass
        self.wait()

    def sign_in(self):
        """Return whether the sign-in has asked for offline access, and whether it has worked."""

        def browse():
            with httpx2.Client(base_url=URL, timeout=LIMIT_SECONDS, trust_env=False) as browser:
                asked = browser.get("/openid/start").headers["Location"]
                answer = browser.get("/openid/callback", params=self.provider.authorize(asked))
                return "offline_access" in asked, answer.is_redirect

        return self.node.host.call(browse)

    def codes(self):
        status = self.node.status()
        return {it["code"] for it in (*status.get("faults", ()), *status.get("remarks", ()))}

    def state_of_anna(self):
        return self.node.call("person_show", who="anna")["person"]["state"]


@contextmanager
def hub_at(directory, release=None):
    with Site(directory, namespaces(release=release), count=1) as site:
        hub = Hub(site)
        hub.configure()
        site.form()
        hub.wait()
        yield hub


def test_with_a_plain_block_a_blocked_account_loses_its_access(tmp_path):
    with hub_at(tmp_path) as hub:
        assert hub.sign_in() == (True, True)
        hub.provider.refresh_token = "revoked"
        hub.node.ok("service", "restart", "portal")  # A round begins with each start.
        at_leisure(lambda: hub.state_of_anna() == "refused", "Anna is refused")


def test_a_plain_block_of_0_9_0_is_refused_until_it_names_recheck(tmp_path):
    with hub_at(tmp_path, "d02d434") as hub:
        assert hub.sign_in() == (False, True)
        hub.node.release = None
        assert "recheck: 1h" in hub.node.refused("config", "check")

        hub.configure(recheck="1h")
        hub.restart()
        at_leisure(lambda: "recheck_sign_in_due" in hub.codes(), "Anna has to sign in")
        assert hub.sign_in() == (True, True)


def test_a_removed_person_does_not_return_by_a_new_issuer(tmp_path):
    with hub_at(tmp_path) as hub:
        hub.sign_in()
        hub.node.ok("person", "remove", "anna")
        old = hub.provider.issuer
        hub.provider = hub.add_provider()
        hub.configure()

        hub.node.reload()
        at_leisure(lambda: "reload_failed" in hub.codes(), "the reload is refused")
        move = f"nefia person move {old} {hub.provider.issuer}"
        assert move in hub.node.cli("why").stdout

        hub.restart()
        assert hub.sign_in() == (True, False)
        assert "people_left_behind" in hub.codes()

        hub.node.ok(*move.split()[1:], "--yes")
        assert hub.sign_in() == (True, False)
        hub.provider.claims |= {"sub": "subject-2", "preferred_username": "bob"}
        assert hub.sign_in() == (True, True)


def test_a_push_of_a_new_issuer_is_refused_until_the_people_have_moved(tmp_path):
    with Site(tmp_path, count=1) as site:
        hub = Hub(site)
        hub.configure()
        hub.node.ok("cluster", "init", "--tls")
        with_tls = hub.node.config.read_text()
        hub.node.start()
        hub.wait()
        hub.sign_in()
        hub.node.ok("person", "remove", "anna")
        old = hub.provider.issuer
        new = hub.add_provider().issuer
        hub.node.config.write_text(with_tls.replace(old, new))

        for options in (["--dry-run"], ["--yes", "--force"]):
            assert f"nefia person move {old} {new}" in hub.node.refused("config", "push", *options)
        hub.node.ok("person", "move", old, new, "--yes")
        hub.node.ok("config", "push", "--yes")
        assert hub.node.call("recheck_list")["issuer"] == new
