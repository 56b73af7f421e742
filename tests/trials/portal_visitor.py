"""A visitor of a company's portal who needs no Chromium."""

import re
import ssl
from urllib.parse import urljoin

import httpx2

from tests.lab.network import VIRTUAL_IP
from tests.portal.browser import Page
from tests.trials.lemonldap import PASSWORD
from tests.trials.portal_company import NAME, PortalCompany
from tests.waiting import LIMIT_SECONDS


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
    def __init__(self, company: PortalCompany):
        self._desk = company.desk
        self._url = company.url
        self._client = httpx2.Client(
            base_url=self._url,
            transport=_Resolver(verify=ssl.create_default_context(cafile=company.tls.ca)),
            headers={"Accept": "text/html", "Origin": self._url, "Connection": "close"},
            timeout=LIMIT_SECONDS,
            follow_redirects=True,
            trust_env=False,
        )

    def _send(self, method, url, **options):
        return self._desk.call(lambda: self._client.request(method, url, **options))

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
