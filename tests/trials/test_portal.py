"""The portal in Chromium, on three real nodes with WireGuard and a real OpenID provider."""

import html
import re
import ssl
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from urllib.parse import urlencode

import httpx2
import pytest
lazy from playwright.sync_api import Page

from nefia.tls.tunnel_keys import public_key_of
from tests.lab import faults
from tests.lab.hosts import needs
from tests.lab.tcp import connects
from tests.lab.tunnels import HUB_IN_TUNNEL, reaches
from tests.trials.portal_browser import Browser, click, expect, needs_browser, scan
from tests.trials.portal_company import (
    CLIENT_SECRET,
    SERVER,
    SSH,
    URL,
    WEB,
    PortalCompany,
    Provider,
    company_at,
    link_in,
    private_key_in,
    watch_portal,
)
from tests.waiting import LIMIT_SECONDS, as_soon_as, at_leisure, until

pytestmark = needs_browser

DESK_ADDRESSES = [f"192.0.2.{number}" for number in range(110, 130)]
"""More addresses of the desk, one for each of the people who race for a link."""
BROKEN_OFF = "broken off"
"""Stands for a key whose page ended after its headers. SECURITY.md says that it is lost."""
MOMENTS = ("", "last_index", "applied_index")
"""In a race, the leader is killed at once, or as soon as this index of its status grows."""
FORGERIES = (
    ({"iss": "https://other.example.com"}, {}, "Invalid issuer"),
    ({}, {"iss": "https://other.example.com"}, "from another issuer"),
    ({"aud": "another-client"}, {}, "Audience doesn't match"),
    ({}, {"state": "another-state"}, "the state is not that"),
    ({"nonce": "another-nonce"}, {}, "nonce is not that"),
    ({"exp": int(time.time()) - 120}, {}, "has expired"),
)
"""Changes to the ID token and to the callback's query, each with the cause in the log."""
PROBES = """
import socket, sys, time
for _ in range(30_000):
    with socket.socket() as probe:
        probe.settimeout(0.02)
        try:
            probe.connect((sys.argv[1], int(sys.argv[2])))
            sys.exit("connected")
        except TimeoutError:
            pass
        except OSError:
            time.sleep(0.02)
"""
HIDDEN_FIELDS = "all => Object.fromEntries(all.map((each) => [each.name, each.value]))"
FETCH = """async ([url, form]) => {
    const options = form ? { method: "POST", body: new URLSearchParams(form) } : {};
    const answer = await fetch(url, options);
    return [answer.status, await answer.text()];
}"""


@pytest.fixture
def company(tmp_path, timeouts):
    with company_at(tmp_path, timeouts) as opened:
        opened.form()
        watch_portal(opened.site)
        yield opened


@pytest.fixture
def browser(company):
    return company.site.add(Browser(company))


def test_an_invitation_works_once_and_its_device_outlasts_a_failover(company, browser):
    admin, login = browser.administrator()
    click(admin, "Invite", "link")
    admin.get_by_label("Person").fill("Anna <b>Keller</b>")
    click(admin, "Continue")
    admin.get_by_label("Device name").fill("anna-phone")
    click(admin, "Create link")
    link = admin.locator("#link").inner_text().strip()
    browser.person().goto(link)
    assert not company.peers(), "a preview of the link adds nothing"

    page, file = browser.accept(link)
    with page.expect_download() as download:
        click(page, "Download the file")
    assert download.value.path().read_text().strip() == file.strip()
    stranger = browser.person()
    assert stranger.goto(link).status == 410
    assert private_key_in(file) not in stranger.content()
    assert page.reload().status == 410, "the key is shown once"

    admin.goto(URL)
    expect(admin.get_by_text("Anna <b>Keller</b>")).to_be_visible()
    click(admin, "anna-phone", "link")
    expect(admin.locator("#state")).to_have_text("Connected")

    # The administrator's page stays open through the failover, and its form must still work.
    with faults.kill(company.site.settle()):
        successor = company.hub()
        until(company.phone_reaches, "the phone reaches the server through the next hub")
        click(admin, "Disable")
        expect(admin.locator("#state")).to_have_text("Disabled")
        assert not company.phone_reaches()
        company.connect_phone(file)
        assert not any(company.phone_reaches() for _ in range(4)), "a new handshake fails too"
        admin.goto(URL)
        expect(admin.get_by_text(successor.node_id).first).to_be_visible()

        click(admin, "anna-phone", "link")
        click(admin, "Enable")
        company.connect_phone(file)
        until(company.phone_reaches, "the enabled phone reaches the server")
        history = company.nefia("cluster", "history").splitlines()
        assert [line for line in history if "disabled" in line and "helpdesk" in line], history
    company.cluster.wait_equal()
    cookies = [each["value"] for window in (admin, page) for each in window.context.cookies()]
    links = [each.rpartition("/")[2] for each in (link, login)]
    company.assert_nowhere([*cookies, *links], [private_key_in(file)])


def test_a_contractor_reaches_one_port_through_failovers_and_reloads(company, browser):
    """The probes of what is forbidden never pause, so they would find a brief opening."""
    company.nefia("tunnel", "access", "allow", "contractors", SERVER, "--port", f"{WEB}/tcp")
    link = link_in(
        company.nefia(
            "tunnel", "invite", "carl-laptop", "--owner", "carl-laptop", "--group", "contractors"
        )
    )
    browser.accept(link)
    log = company.directory / "probes.log"
    company.phone.keep(sys.executable, "-uc", PROBES, SERVER, str(SSH), output=log)

    def check(when: str) -> None:
        until(company.phone_reaches, f"the contractor reaches the allowed port {when}")
        assert not company.phone_reaches(SSH), when
        assert not reaches(company.phone, SERVER)
        assert not reaches(company.phone, HUB_IN_TUNNEL)
        assert not connects(company.phone, HUB_IN_TUNNEL, WEB)
        assert not log.read_text(), log.read_text()

    check("at first")
    for _failover in range(2):
        with faults.kill(company.site.settle()):
            company.hub()
            check("after a failover")
            company.hub().host.run("nft", "flush", "ruleset")
            check("after a firewall reload")
    company.nefia("tunnel", "access", "allow", "contractors", SERVER, "--port", f"{SSH}/tcp")
    until(log.read_text, "the probes notice an open port")


def _use(
    company: PortalCompany, link: str, start: threading.Barrier, retried: set, address: str
) -> str:
    """Submit the invitation's form until it is answered. Return the private key, or "" if the link
    is used."""
    company.desk.move_thread_here()
    context = ssl.create_default_context(cafile=company.tls.ca)
    transport = httpx2.HTTPTransport(context, local_address=address)
    with httpx2.Client(transport=transport, headers={"Origin": URL}, timeout=3) as client:
        page = client.get(link, timeout=LIMIT_SECONDS).raise_for_status()
        statuses = []
        client.event_hooks["response"].append(lambda it: statuses.append(it.status_code))
        form = dict(re.findall(r'name="(\w+)" value="(.*?)"', page.text))
        start.wait(LIMIT_SECONDS)

        def submit() -> httpx2.Response | None:
            with suppress(httpx2.TransportError):
                if (response := client.post(link, data=form)).status_code != 503:
                    return response
            retried.add(address)
            return None

        response = at_leisure(submit, "the portal answers")
    assert response.status_code in (200, 410), response.text
    if response.status_code == 200:
        return private_key_in(html.unescape(response.text))
    return BROKEN_OFF if 200 in statuses else ""


def test_one_person_wins_a_race_for_a_link_while_the_leader_dies(company, sized):
    company.desk.shell(*(f"ip address add {each}/24 dev eth0" for each in DESK_ADDRESSES))
    keys = []
    count = len(DESK_ADDRESSES)
    for number in range(sized(1, 6)):
        name = f"guest-{number}"
        start = threading.Barrier(count + 1)
        link = link_in(company.nefia("tunnel", "invite", name, "--owner", name))
        leader = company.site.settle()
        retried = set()
        moment = MOMENTS[number % len(MOMENTS)]
        with ThreadPoolExecutor(count) as people:
            use = partial(_use, company, link, start, retried)
            answers = people.map(use, DESK_ADDRESSES)
            company.cluster.wait_equal()
            index = leader.status()[moment] if moment else 0
            start.wait(LIMIT_SECONDS)
            if moment:
                as_soon_as(lambda: leader.status()[moment] > index, "a use", pause=0)  # noqa: B023
            with faults.kill(leader):
                won = [key for key in answers if key]
        peers = company.peers()
        assert len(won) == 1, f"{len(won)} people got a key"
        assert sorted(peers) == sorted(f"guest-{each}" for each in range(number + 1))
        if won == [BROKEN_OFF]:
            print(f"one peer of {count} uses, but the leader died while it sent the key")
        else:
            assert peers[name]["public_key"] == public_key_of(won[0])
            print(f"one peer and one key of {count} uses; {len(retried)} had to try again")
            keys += won
    company.cluster.wait_equal()
    company.assert_nowhere([], keys)


def sign_in(browser: Browser, account: str, during: Callable[[], object] = bool) -> Page:
    """Return a new window after a sign-in. `during` is called while it is at the provider."""
    page = browser.person()
    page.goto(URL)
    click(page, "Sign in with your company account", "link")
    page.get_by_label("Account").fill(account)
    during()
    click(page, "Continue")
    page.wait_for_url(f"{URL}/**")
    return page


def _is_refused(browser: Browser, account: str, heading: str, cause: str) -> None:
    hub = browser.company.hub()
    before = hub.call("sign_in_list")["sign_ins"]
    logged = len(hub.log_text)
    page = sign_in(browser, account)
    expect(page.get_by_role("heading", name=heading)).to_be_visible()
    until(lambda: cause in hub.log_text[logged:], f"the log says {cause}")
    assert hub.call("sign_in_list")["sign_ins"] == before
    page.context.close()


def _add_device(page: Page, name: str) -> str:
    page.goto(f"{URL}/mine")
    click(page, "Add device", "link")
    page.get_by_label("Device name").fill(name)
    click(page, "Add device")
    return scan(page)


def _cannot_touch(company: PortalCompany, page: Page, name: str) -> None:
    """The person asks for another's device by its address, and with a valid form of their own."""
    before = company.peers()[name]
    page.goto(f"{URL}/mine/add")
    fields = page.locator("input[type=hidden]").evaluate_all(HIDDEN_FIELDS)
    fields["key"] = before["public_key"]
    for path in ("", "/connection", "/rotate", "/remove", "/disable", "/enable"):
        by_key = {"name": "phone", "key": before["public_key"]}
        for target in [by_key] if path == "/connection" else [{"name": name}, by_key]:
            url = f"{URL}/device{path}?{urlencode(target)}"
            for body in (None, urlencode(fields)):
                status, text = page.evaluate(FETCH, [url, body])
                is_gone = "removed already" in text or "new key or was removed" in text
                assert status in (403, 404, 405) or is_gone, (url, body, status)
                assert "earlier sign-in" not in text, "the form was refused for its token"
                assert "allow cookies" not in text, "the form was refused for its seed"
                assert before["allowed_ips"][0].partition("/")[0] not in text
    for path in ("/add", "/invitations", "/invitations/new", "/sign-ins"):
        assert page.goto(URL + path).status == 403
    page.goto(URL)
    assert name not in page.content()
    after = company.peers()[name]
    for setting in ("public_key", "state", "owner", "group"):
        assert after[setting] == before[setting]


def _tells_accounts_apart(admin: Page, anna: str) -> None:
    """Another account has Anna's name too. `anna` is her id."""
    for path in ("/", "/?search=anna", "/people", "/sign-ins", "/group?name=staff"):
        admin.goto(URL + path)
        expect(admin.locator("main")).to_contain_text(f"anna ({anna})")
    admin.goto(f"{URL}/people")
    click(admin, f"anna ({anna})", "link")
    click(admin, "Changes to and by this person", "link")
    expect(admin.locator("main")).to_contain_text("is disabled")


def _loses_group(browser: Browser, provider: Provider, account: str) -> None:
    """The owner of the connected phone stays admitted, but matches no entry of `groups`."""
    company = browser.company
    claims = provider.people[account]
    company.nefia("tunnel", "access", "allow", "staff", SERVER, "--default", "any")
    until(company.phone_reaches, "the phone reaches the server by its group")
    provider.people[account] = claims | {"groups": ["interns"]}
    provider.configure()
    expect(sign_in(browser, account).get_by_text("in none of the groups")).to_be_visible()
    until(lambda: not company.phone_reaches(), "the phone is cut off")
    provider.people[account] = claims
    provider.configure()
    sign_in(browser, account)
    until(company.phone_reaches, "the phone has its group again")


def _outage(browser: Browser, anna: Page, name: str) -> None:
    """A new portal starts while the provider is down."""
    company = browser.company
    company.fail_over()
    visitor = browser.person()
    visitor.goto(URL)
    click(visitor, "Sign in with your company account", "link")
    expect(visitor.get_by_role("heading", name="You cannot sign in right now")).to_be_visible()
    until(company.phone_reaches, "the phone works without the provider")
    _add_device(anna, "laptop")
    browser.administrator()
    assert {each["state"] for each in company.peers().values()} == {"active"}
    assert name in company.peers()


@needs("node")
def test_openid_admits_the_right_people_to_their_own_devices(company, browser):
    provider = Provider(company)
    anna = {"preferred_username": "anna", "email": "anna@example.com", "groups": ["everybody"]}
    admin = {"preferred_username": "ida", "groups": "it"}
    provider.people = {"anna": anna, "namesake": anna, "ida": admin, "visitor": {"groups": ["x"]}}
    with provider:
        for claims, query, cause in FORGERIES:
            provider.configure(claims, query)
            _is_refused(browser, "anna", "The sign-in failed", cause)
        provider.configure()
        _is_refused(browser, "visitor", "This account may not use the VPN", "openid_not_admitted")

        page = sign_in(browser, "anna", during=company.fail_over)
        file = _add_device(page, "phone")
        company.connect_phone(file)
        until(company.phone_reaches, "the phone reaches the server")
        [(name, peer)] = company.peers().items()
        assert peer["group"] == "staff"
        assert peer["expires_at"]
        _cannot_touch(company, sign_in(browser, "namesake"), name)

        ida = sign_in(browser, "ida")
        click(ida, name, "link")
        click(ida, "Disable")
        expect(ida.locator("#state")).to_have_text("Disabled")
        expect(sign_in(browser, "anna").get_by_text("Disabled").first).to_be_visible()
        assert not company.phone_reaches(), "signing in enables nothing"
        click(ida, "Enable")
        _tells_accounts_apart(ida, peer["person"])
        company.connect_phone(file)
        _loses_group(browser, provider, "anna")
    _outage(browser, page, name)
    company.assert_nowhere([CLIENT_SECRET, *provider.issued()], [private_key_in(file)])
