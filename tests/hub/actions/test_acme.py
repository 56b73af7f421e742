"""When the portal turns to the CA, with a real vault. trials/test_acme.py has the protocol."""

import math
import random
from contextlib import suppress
from datetime import UTC, datetime
from itertools import pairwise
from types import SimpleNamespace

import pytest
import trio
from attrs import evolve
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from nefia.api.hub.acme import PortalLoadAcme
from nefia.base.caller import FROM_PORTAL
from nefia.base.errors import InvalidConfiguration, Permission
from nefia.config.schema.portal import AcmeConfig
from nefia.portal.acme_client import AcmeClient, new_key
from nefia.portal.certificate import CertificateKeeper
from nefia.services.portal import PortalService
from tests.hub.actions.office import HOUR, PORTAL
from tests.node.simulated import at_once

pytestmark = pytest.mark.slow

DAY = 24 * HOUR
CONFIG = evolve(PORTAL, acme=AcmeConfig(directory="https://ca.invalid/dir"))


class Death(BaseException):
    pass


class World:
    """Stands in for `AcmeClient`, and is the portal's way to the daemon. Each round has a new
    portal, as after a failover."""

    def __init__(self, office):
        self.office, office.portal = office, CONFIG
        self.date, self.skew, self.pause_seconds = 1_790_000_000, 0, 0
        self.ordered_at, self.issued, self.accounts = [], {}, set()
        self.step = lambda: None
        self.answer = lambda chain: chain
        self.advice = lambda certificate: math.inf
        self.asked_at = []

    async def round(self, after=0, config=CONFIG):
        self.date += after
        keeper = CertificateKeeper(config, self, lambda: self, lambda: self.date + self.skew)
        await keeper.renew_if_due()
        return await self.ask(PortalLoadAcme())

    async def ask(self, request):
        FROM_PORTAL.set(True)
        result = request.result_of(await self.office.ask(request.action, **request.params()))
        self.step()
        return result

    def seconds_until_renewal(self, certificate):
        self.asked_at.append(self.date)
        return self.advice(certificate)

    def sign_in(self, key):
        self.accounts.add(key)
        self.step()

    def order(self, certificate):
        self.ordered_at.append(self.date)
        self.step()
        return f"order-{len(self.ordered_at)}"

    def advance(self, url, key):
        self.issued.setdefault(url, self.sign(key))
        self.step()
        return self.answer(self.issued[url])

    def sign(self, pem):
        key, name = serialization.load_pem_private_key(pem.encode(), None), x509.Name([])
        life = (datetime.fromtimestamp(self.date + days * DAY, UTC) for days in (0, 90))
        draft = x509.CertificateBuilder(name, name, key.public_key(), 1, *life)
        return draft.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()

    explain, close = staticmethod(str), lambda _: None

    def is_transient(self, error):
        return isinstance(error, TimeoutError)


@pytest.fixture
async def world(office, monkeypatch):
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    return World(office)


def warnings(state):
    service = PortalService(CONFIG, None)
    service.acme = state
    return [each.code for each in service.status().remarks]


async def test_deaths_lose_no_certificate_and_escape_no_pause(world):
    chance, last = random.Random(1), ""

    def maybe_die():
        if chance.random() < 0.2:
            raise Death

    world.step = maybe_die
    for renewals in range(1, 9):
        world.date += 61 * DAY
        for _ in range(200):
            try:
                if (state := await world.round(chance.choice([1, HOUR]))).certificate != last:
                    break
            except Death:
                continue
        last = state.certificate
        assert last.endswith([*world.issued.values()][-1])
        assert (len(world.issued), len(world.accounts)) == (renewals, 1)
    assert min(b - a for a, b in pairwise(world.ordered_at)) >= 60


async def test_a_portal_that_dies_at_each_order_pauses_all_the_same(world):
    def order(certificate):
        world.ordered_at.append(world.date)
        raise Death

    world.order = order
    for _ in range(20):
        with suppress(Death):
            await world.round(20)
    assert [b - a for a, b in pairwise(world.ordered_at)] == [60, 300]


async def test_failures_keep_the_old_certificate_and_stay_within_the_limits(world):
    old = await world.round()
    assert await world.round(59 * DAY) == old
    world.answer = lambda _: world.sign(new_key())
    await world.round(DAY)
    for _ in range(60):
        state = await world.round(60)
    assert (state.certificate, len(world.ordered_at)) == (old.certificate, 1 + 4)
    assert "KEY_VALUES_MISMATCH" in state.error
    assert warnings(state) == ["portal_certificate_not_renewed"]


async def test_nobody_shortens_the_pause_that_the_ca_asks_for(world):
    world.pause_seconds, world.answer = 3 * DAY, lambda _: ""
    await world.round()
    world.answer = lambda chain: chain
    await world.office.ask("portal_renew")
    assert warnings(await world.round(3 * DAY - 1)) == ["portal_has_no_certificate"]
    assert (await world.round(1)).certificate
    assert len(world.ordered_at) == 1


@pytest.mark.parametrize("fails", [False, True])
async def test_a_running_attempt_overwrites_no_request_to_renew(world, monkeypatch, fails):
    async def interrupted(work, *arguments):
        if work == world.advance and len(world.ordered_at) == 1:
            await world.office.ask("portal_renew", new_account=True)
            await world.office.ask("portal_renew")
            if fails:
                raise ValueError("port 80 is closed")
        return work(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", interrupted)
    for _ in range(3):
        state = await world.round(1)
    assert (len(world.ordered_at), len(world.accounts)) == (2, 2)
    assert state.certificate.endswith(world.issued["order-2"])
    for _ in range(2):
        await world.round(config=evolve(CONFIG, url="https://b.invalid"))
    assert (len(world.ordered_at), len(world.accounts)) == (3, 2)


async def test_a_clock_that_is_ahead_orders_nothing_and_blocks_nothing(world):
    old, world.skew = await world.round(), 365 * DAY
    assert "clock is ahead" in (await world.round()).error
    world.skew = 0
    assert not (await world.round()).error
    assert (await world.round(60 * DAY)).certificate != old.certificate
    assert len(world.ordered_at) == 2


async def run_one_portal(world, rounds, seconds):
    keeper = CertificateKeeper(CONFIG, world, lambda: world, lambda: world.date)
    for _ in range(rounds):
        await keeper.renew_if_due()
        world.date += seconds
    return await world.ask(PortalLoadAcme())


async def test_it_renews_when_the_ca_asks_for_that(world):
    old, start = await world.round(), world.date
    due = start + 14 * HOUR
    world.advice = lambda it: due - world.date if it == old.certificate else math.inf
    assert (await run_one_portal(world, 20, HOUR)).certificate != old.certificate
    assert world.ordered_at == [start, due]
    assert [(each - start) // HOUR for each in world.asked_at] == [0, 6, 12, 14, 15]


@pytest.mark.parametrize(("asked", "pause"), [(1, 60), (2 * HOUR, 2 * HOUR), (30 * DAY, DAY)])
async def test_the_ca_sets_the_pause_between_questions_within_bounds(world, asked, pause):
    await world.round()
    world.pause_seconds = asked
    await run_one_portal(world, 9, pause // 4)
    assert [b - a for a, b in pairwise(world.asked_at)] == [pause, pause]


async def test_a_ca_that_always_asks_gets_four_orders_a_day(world):
    world.advice = lambda _: -1
    await run_one_portal(world, 24, HOUR)
    assert len(world.ordered_at) == 4


async def test_without_an_answer_it_renews_by_age_and_warns_of_nothing(world):
    old = await world.round()
    world.advice = lambda _: 1 / 0
    assert await run_one_portal(world, 4, HOUR // 2) == old
    assert len(world.asked_at) == 2
    assert (await world.round(60 * DAY)).certificate != old.certificate


async def test_another_ca_or_name_needs_another_certificate(world):
    old, world.answer = await world.round(), lambda _: "no certificate"
    other_ca = evolve(CONFIG, acme=AcmeConfig(directory="https://other.invalid/dir"))
    assert (await world.round(config=other_ca)).certificate == old.certificate
    assert not (await world.round(config=evolve(other_ca, url="https://b.invalid"))).certificate
    assert len(world.ordered_at) == 3


async def test_only_a_portal_with_acme_gets_the_keys(office):
    with pytest.raises(InvalidConfiguration):
        await office.ask("portal_renew")
    office.portal = CONFIG
    with pytest.raises(Permission):
        await office.ask("portal_load_acme")
    with pytest.raises(Permission):
        await office.ask("portal_save_acme", state={})


@pytest.mark.parametrize(
    ("text", "seconds"), [("90", 90), ("Mon, 01 Jan 2001 01:00:00 GMT", HOUR), ("soon", 0)]
)
def test_retry_after_counts_from_the_cas_own_date(text, seconds):
    client = AcmeClient(CONFIG.acme, None, CONFIG.host)
    headers = {"Date": "Mon, 01 Jan 2001 00:00:00 GMT", "Retry-After": text}
    client._note(SimpleNamespace(status_code=429, headers=headers))
    assert client.pause_seconds == seconds
