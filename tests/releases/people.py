"""A company upgrades its hubs while people are signed in, and then dismisses some of them."""

from __future__ import annotations

import re
import ssl
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urljoin

import httpx2

from nefia.base.errors import EXIT_CODES
from nefia.state.codec import FEATURES
from tests.end_to_end.vpn import Hub
from tests.portal.browser import Page
from tests.trials.lemonldap import PASSWORD, LemonLdap
from tests.trials.portal_company import NAME, SERVER, VIRTUAL_IP, Company
from tests.waiting import LIMIT_SECONDS, at_leisure


class OldHub(Hub):
    release = "83fbd0e"
    """It has a portal, and no records of people."""


class OldCompany(Company):
    hub_class = OldHub

    def _open_browser(self, stack):
        """A thread on the desk sends the visitors' requests, so no Chromium is needed."""
        thread = ThreadPoolExecutor(1, initializer=self.desk.move_thread_here)
        self.at_desk = stack.enter_context(thread)

    def hire(self, account, *groups):
        self.provider.admit(account, *groups)
        visitor = Visitor(self)
        assert visitor.sign_in(account).status == 200
        return visitor

    def upgrade(self, hub):
        assert hub.stop() == 0
        hub.release = None
        self.revive(hub)

    def check(self, files, kept_out):
        """Check that these devices do not reach the server, and that all others do."""
        self.cluster.wait_equal()
        for name, file in files.items():
            self.connect_phone(file)
            if name in kept_out:
                assert not any(self.phone_reaches() for _ in range(2)), name
            else:
                at_leisure(self.phone_reaches, f"{name} reaches the server")


class _Resolver(httpx2.HTTPTransport):
    """Sends the requests for the portal's name to the virtual IP, since the desk has no DNS."""

    def handle_request(self, request):
        if request.url.host == NAME:
            request = httpx2.Request(
                request.method,
                request.url.copy_with(host=VIRTUAL_IP),
                headers=request.headers,
                stream=request.stream,
                extensions=request.extensions | {"sni_hostname": NAME},
            )
        return super().handle_request(request)


class Visitor:
    def __init__(self, company):
        self._at_desk = company.at_desk
        self._url = f"https://{company.portal_host}"
        self._client = httpx2.Client(
            base_url=self._url,
            transport=_Resolver(verify=ssl.create_default_context(cafile=company.tls.ca)),
            headers={"Accept": "text/html", "Origin": self._url, "Connection": "close"},
            timeout=LIMIT_SECONDS,
            follow_redirects=True,
            trust_env=False,
        )

    def _send(self, method, url, **options):
        return self._at_desk.submit(self._client.request, method, url, **options).result()

    def open(self, url):
        return Page(self._send("GET", url))

    def submit(self, url, **typed):
        """Send the last form of a page."""
        form = self.open(url).all("form")[-1]
        action = urljoin(url, form.attrs.get("action", ""))
        return Page(self._send("POST", action, data=form.fields | typed))

    def sign_in(self, account):
        form = self._send("GET", "/openid/start")
        token = re.search('name="token" value="(.*?)"', form.text)[1]
        typed = {"user": account, "password": PASSWORD, "token": token}
        return Page(self._send("POST", form.url, data=typed))

    def use_passkey(self, authenticator, link=""):
        """Do what the page's script does. With the secret of a link, this enrols the passkey."""
        options = self._send("POST", "/passkey", data={"link": link}).text
        answer = authenticator.answer(options, origin=self._url)
        done = self._send("POST", "/passkey", data={"link": link, "answer": answer})
        assert done.json() == {}, done.text

    def add_device(self, name):
        return self.submit("/mine/add", name=name).one("pre").text

    def invite(self, name):
        page = self.submit("/invitations/new", name=name, group="staff")
        return re.search(r"/invite/\w+", page.response.text)[0]


def people(directory):
    with OldCompany(directory, LemonLdap) as company, company.provider:
        company.nefia("tunnel", "access", "allow", "staff", SERVER, "--default", "any")
        claims = {"staff": ["everybody"], "admin": ["everybody", "it"], "intern": ["interns"]}
        visitors = {name: company.hire(name, *groups) for name, groups in claims.items()}
        files = {name: each.add_device("phone") for name, each in visitors.items()}
        used, unused = map(visitors["admin"].invite, ("guest", "friend"))
        company.nefia("snapshot", "save", saved := str(directory / "old.snapshot"))

        last, *others = company.hubs
        for hub in others:
            company.upgrade(hub)
        company.cluster.lead_with(others[0])
        too_early = company.hub().cli("person", "remove", "admin")
        assert too_early.returncode == EXIT_CODES["newer_format"], too_early.stderr
        files["tablet"] = visitors["staff"].add_device("tablet")
        files["unmatched"] = company.hire("newcomer", "interns").add_device("phone")
        assert Visitor(company).sign_in("intern").status == 200
        company.check(files, kept_out={"unmatched"})
        assert "devices of intern" in company.hub().cli("cluster", "status").stderr
        [ungrouped] = [name for name, peer in company.peers().items() if not peer["group"]]
        company.nefia("tunnel", "set", ungrouped, "--group", "staff")

        company.upgrade(last)
        at_leisure(lambda: company.hub().status()["feature_level"] == FEATURES, "the level rises")
        files["guest"] = Visitor(company).submit(used).file
        company.nefia("person", "remove", "admin")
        assert "Your sign-in has ended" in visitors["admin"].open("/").text
        assert Visitor(company).open(unused).status == 410
        company.nefia("person", "set", "staff", "--group", "on-leave")
        company.check(files, kept_out={"unmatched", "admin", "staff", "tablet"})

        company.nefia("snapshot", "restore", saved, "--yes")
        company.revive(company.kill_leader())
        company.hub()
        assert Visitor(company).sign_in("admin").status == 403
        company.check(files, kept_out=files.keys() - {"intern"})
        assert not [hub.node_id for hub in company.hubs if "Traceback" in hub.log_text]
    return "devices, sign-ins and invitations survive the upgrade, and end with their person"
