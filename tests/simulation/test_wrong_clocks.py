"""Whole daemons with real TLS in simulated time: wrong clocks, and certificates that have expired.

`test_late_renewal` has the conditions under which an expired member is refused.
"""

import pytest
import trio

from nefia.api.remarks.daemon import ClockOverruled
from nefia.tls import own_ca
from nefia.tls.certificates import NODE_LIFETIME
from tests.simulation.scripted import ALL, Script, play

pytestmark = pytest.mark.release


@pytest.mark.parametrize("days", [200, 400, -200])
def test_two_seconds_of_a_wrong_date_replace_no_certificate(days: int) -> None:
    async def script(it: Script) -> None:
        before = it.certificates()
        await trio.sleep(12)
        it.set(ALL, days)
        await trio.sleep(2)
        it.set(ALL, 0)
        await trio.sleep(15)
        assert it.certificates() == before
        assert [it.status(name).warnings for name in ALL] == [[], [], []]

    play(script)


def test_a_node_that_boots_with_a_wrong_date_waits_for_ntp() -> None:
    async def script(it: Script) -> None:
        before = it.certificates()
        it.set(ALL, 200)
        await it.reboot(ALL)
        await trio.sleep(6)
        it.set(ALL, 0)
        await trio.sleep(15)
        assert it.certificates() == before

    play(script)


@pytest.mark.parametrize("leaps", [(200,), (400, 800), (-380,)])
def test_the_previous_certificate_returns_with_the_right_date(leaps: tuple[int, ...]) -> None:
    async def script(it: Script) -> None:
        before = it.certificates()
        for days in leaps:
            earlier = it.certificates()
            it.set(ALL, days)
            await it.until(lambda: all(it.certificate(n) != earlier[n] for n in ALL))  # noqa: B023
            await it.comes_back(ALL, is_right=False)
        (it.world.machines["n1"].etc / "cluster-ca-key.pem").unlink()
        it.set(ALL, 0)
        await it.reboot(ALL)
        await it.comes_back(ALL)
        assert it.certificates() == before

    play(script)


def test_a_certificate_from_the_future_is_replaced_without_a_previous_one() -> None:
    async def script(it: Script) -> None:
        it.stop(ALL)
        for name in ALL:
            it.recertify(name, days=200)
        await it.reboot(ALL)
        await it.until(lambda: it.world.leader, seconds=8)  # Before anything is replaced.
        await it.comes_back(ALL)

    play(script)


def test_clocks_from_before_the_ca_keep_no_member_out() -> None:
    async def script(it: Script) -> None:
        before = it.certificates()
        it.set(ALL, -20_000)
        await it.reboot(ALL)
        await it.comes_back(ALL, is_right=False)
        await trio.sleep(15)
        assert it.certificates() == before
        assert "check this machine's clock" in it.status("n2").warning

    play(script)


@pytest.mark.parametrize(("name", "days"), [("n1", 400), ("n2", 200), ("n2", 4000), ("n1", -400)])
def test_the_other_voters_overrule_one_wrong_clock(name: str, days: int) -> None:
    async def script(it: Script) -> None:
        before = it.certificates()
        it.set([name], days)
        await it.reboot([name])
        await it.comes_back(ALL)
        await trio.sleep(25)
        assert it.certificates() == before
        notice, warning = sorted(it.status(name).remarks, key=lambda each: each.level)
        assert notice.code == "clocks_differ"
        assert warning.read(ClockOverruled) == ClockOverruled(24 * days)
        it.set([name], 0)
        assert not it.status(name).warnings

    play(script)


def test_a_holder_with_a_wrong_clock_signs_at_the_right_time() -> None:
    async def script(it: Script) -> None:
        it.set(["n1"], 20)
        old = it.recertify("n2", days=-250)
        await it.until(lambda: it.certificate("n2") != old)
        assert it.certificate("n2").not_before <= it.world.utc()

    play(script)


def test_after_400_days_off_all_come_back_as_what_they_were() -> None:
    async def script(it: Script) -> None:
        before = it.certificates()
        await it.off_for_400_days(ALL)
        await it.comes_back(ALL)
        for name, new in it.certificates().items():
            old = before[name]
            assert (new.subject, new.key_fingerprint) == (old.subject, old.key_fingerprint)
            assert new.not_after - new.not_before == NODE_LIFETIME
        assert [each.is_witness for each in it.certificates().values()] == [False, False, True]
        await it.until(lambda: not any(it.status(name).warnings for name in ALL))

    play(script, witness="n3")


def test_a_member_that_expired_alone_is_renewed_in_one_step() -> None:
    async def script(it: Script) -> None:
        it.stop(["n3"])
        it.days_pass(200)
        await it.until(lambda: not own_ca.is_half_over(it.certificate("n2"), it.world.utc()))
        it.days_pass(170)
        old = it.certificate("n3")
        await it.reboot(["n3"])
        await it.until(lambda: it.certificate("n3") != old)
        assert not it.certificate("n3").is_provisional
        await it.comes_back(ALL)

    play(script)


def test_a_provisional_certificate_is_renewed_until_there_is_a_leader() -> None:
    async def script(it: Script) -> None:
        await it.off_for_400_days(["n1", "n2"])
        await it.until(lambda: it.certificate("n2").is_provisional)
        first = it.certificate("n2")
        await trio.sleep(10)
        assert it.certificate("n2") == first
        it.days_pass(0.5 / 24)
        await it.until(lambda: it.certificate("n2") != first)
        it.start(["n3"])
        await it.comes_back(ALL)

    play(script, size=5)
