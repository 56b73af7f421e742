"""The status of the mechanisms that fence a service, and of the guard's sandbox."""

from pathlib import Path

import msgspec
import pytest

from nefia.api.services import ServiceDetail
from nefia.config.schema.services import KINDS, HookConfig
from nefia.guard.ipc import FencingSupport
from nefia.services import fencing_status
from nefia.services.guard_client.client import open_guard
from nefia.services.kinds import kind_of
from tests.services.real_guard import CLOCK, TENURE, begin
from tests.waiting import eventually

SHIPPED = FencingSupport(unit="nefia-guard.service")

REQUIRED = {"command": {"run": ()}, "wireguard": {"config": Path()}, "systemd": {"unit": "a"}}


def describe(kind: str, detail: dict, means: FencingSupport, budget: float) -> dict:
    fences = kind_of(KINDS[kind](name="a", **REQUIRED.get(kind, {}))).fences
    shown = fencing_status.describe(kind, fences, ServiceDetail(**detail), means, budget)
    return msgspec.to_builtins(shown)


@pytest.mark.parametrize(
    ("kind", "detail", "means", "budget", "states", "warns"),
    [
        ("command", {}, SHIPPED, 0.5, "guard cgroup watchdog kill_timer guard_unit", False),
        (
            "hook",
            {},
            FencingSupport("why"),
            0.5,
            "guard cgroup:missing watchdog kill_timer guard_unit:missing",
            False,
        ),
        ("reactor", {}, SHIPPED, 0.5, "daemon", False),
        ("systemd", {}, SHIPPED, 0.5, "guard cgroup watchdog fence_unit", False),
        ("systemd", {}, SHIPPED, 0.2, "guard cgroup watchdog fence_unit:too_slow", False),
        (
            "systemd",
            {},
            FencingSupport("why"),
            0.2,
            "guard cgroup:missing watchdog:too_slow fence_unit:too_slow",
            True,
        ),
        (
            "systemd",
            {},
            FencingSupport(no_watchdog="why"),
            0.2,
            "guard cgroup watchdog:missing fence_unit:too_slow",
            True,
        ),
        ("wireguard", {"lease_in_kernel": False}, SHIPPED, 0.5, "guard nftables:missing", True),
        (
            "address",
            {"lease_in_kernel": True, "lifetime_s": 3},
            SHIPPED,
            0.5,
            "guard nftables lifetime:too_slow",
            False,
        ),
    ],
)
def test_states(
    kind: str, detail: dict, means: FencingSupport, budget: float, states: str, warns: bool
) -> None:
    shown = describe(kind, detail, means, budget)
    found = [f"{each['by']}:{each['state']}".removesuffix(":ok") for each in shown["fencing"]]
    assert found == states.split()
    assert all((each["reason"] is None) == (each["state"] == "ok") for each in shown["fencing"])
    assert ("warning" in shown) == warns


@pytest.mark.release
async def test_a_service_shows_it_and_says_that_a_reload_does_nothing(tmp_path: Path) -> None:
    checks = ("sh", "-c", 'test "$OWN" = "a b"')
    config = HookConfig(name="hook", on_promote=checks, env=(("OWN", "a b"),))
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        service = guard.service(config)
        await service.start(TENURE)
        await eventually(lambda: service.status().fencing)
        assert "kill_timer" in [each.by for each in service.status().fencing]
        assert await service.reload() == "a service of kind hook has nothing to reload"


@pytest.mark.parametrize(
    ("is_held", "budget", "within_ms"),
    [(True, 0.5, [400, 320]), (False, 0.5, [250, 20]), (True, 0.2, [100, 20])],
)
def test_a_service_that_may_be_kept_is_fenced_later(is_held, budget, within_ms) -> None:
    shown = describe("wireguard", {"lease_in_kernel": is_held}, FencingSupport(), budget)
    assert [each["within_ms"] for each in shown["fencing"]] == within_ms
