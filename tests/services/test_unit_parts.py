"""Units that leave their work to others, or that a timer triggers. tests/trials/ has real ones."""

import pytest

from nefia.base.clock import TrioNodeClock
from nefia.config.schema.systemd import SystemdConfig
from nefia.services import systemd_units
from tests.waiting import eventually

IDLE = "Type=oneshot\nExecStart={ path=/bin/true ; argv[]=/bin/true }\n"
SERVER = "Type=notify\nExecStart={ path=/usr/bin/db ; argv[]=/usr/bin/db true }\n"
PART = "db@main.service"


@pytest.mark.parametrize(
    ("shown", "is_named"),
    [
        (f"{IDLE}Wants={PART} dbus.service\nConsistsOf={PART}", True),
        (f"{IDLE}ConsistsOf={PART}", True),
        (f"{IDLE}Requires=system.slice {PART}\nWants=missing.service", True),
        (f"{SERVER}Wants={PART}\nBoundBy={PART}", True),
        (f"{SERVER}Wants={PART}", True),
        (f"{SERVER}Requires=cache@main.service", False),
        (f"{SERVER}ConsistsOf={PART}", False),
        (f"{IDLE}Requires=sysinit.target", False),
    ],
    ids=[
        "postgresql",
        "openvpn",
        "bare",
        "worker",
        "instance",
        "dependency",
        "dependent",
        "nothing",
    ],
)
async def test_the_real_units_are_named_until_they_are_listed(
    shown, is_named, tmp_path, drop_ins, monkeypatch, nursery
):
    def described(unit):
        state = "not-found" if unit == "missing.service" else "loaded"
        at_boot = "WantedBy=multi-user.target"
        return f"Id={unit}\nLoadState={state}\n{at_boot}" + f"\n{shown}" * (unit == "db.service")

    async def systemctl(verb, *arguments):
        return "\n\n".join(map(described, arguments[1:]))

    monkeypatch.setattr(systemd_units, "systemctl", systemctl)
    listed, clock = {"db.service"}, TrioNodeClock()
    units = systemd_units.Units(tmp_path, lambda: listed, set)
    await units.update()
    assert [each.parts for each in units.remarks()] == [(PART,)] * is_named
    faults = await systemd_units.faults([SystemdConfig(name="db", unit="db.service")], clock)
    assert faults == units.remarks()
    listed.add(PART)
    nursery.start_soon(units.run, clock)
    await eventually(lambda: not units.remarks())


@pytest.mark.parametrize(
    ("shown", "is_named"),
    [
        ("Type=oneshot\nRemainAfterExit=yes\nTriggeredBy=a.socket b.timer", True),
        ("Type=oneshot\nTriggeredBy=b.timer", True),
        ("Type=simple\nRemainAfterExit=yes\nTriggeredBy=b.timer", True),
        ("Type=simple\nTriggeredBy=b.timer", False),
        ("Type=oneshot\nRemainAfterExit=yes\nTriggeredBy=a.socket", False),
    ],
    ids=["remains", "job", "simple job", "delayed server", "no timer"],
)
async def test_a_timer_that_cannot_run_its_job_is_named(
    shown, is_named, tmp_path, drop_ins, monkeypatch
):
    async def systemctl(*arguments):
        return f"Id=a.service\nLoadState=loaded\n{shown}"

    monkeypatch.setattr(systemd_units, "systemctl", systemctl)
    units = systemd_units.Units(tmp_path, lambda: {"a.service"}, set)
    await units.update()
    assert [each.units for each in units.remarks()] == [("b.timer",)] * is_named
    services = [SystemdConfig(name="a", unit="a.service")]
    assert await systemd_units.faults(services, TrioNodeClock()) == units.remarks()


@pytest.mark.parametrize(
    ("others", "helpers"),
    [
        ({"b.service": "WantedBy=a.service"}, ("b.service",)),
        ({"b.service": "RequiredBy=a.service\nType=oneshot\nExecStop={ x }"}, ("b.service",)),
        (
            {"b.target": "WantedBy=a.service\nWants=c.service", "c.service": "WantedBy=b.target"},
            ("c.service",),
        ),
        ({"b.service": "WantedBy=a.service multi-user.target"}, None),
        ({"b.service": "WantedBy=a.service\nTriggeredBy=b.socket"}, None),
        ({"b.service": "WantedBy=a.service\nType=oneshot"}, None),
        (
            {"b.target": "RequiredBy=a.service z.service\nWants=c.service", "c.service": ""},
            None,
        ),
    ],
    ids=["helper", "forks", "through a target", "enabled", "socket", "step", "shared target"],
)
async def test_a_helper_that_only_the_unit_starts_is_named(others, helpers, monkeypatch):
    known = {"a.service": f"{SERVER}Wants={next(iter(others))}", **others}

    async def systemctl(verb, properties, *units):
        return "\n\n".join(f"Id={unit}\nLoadState=loaded\n{known[unit]}" for unit in units)

    monkeypatch.setattr(systemd_units, "systemctl", systemctl)
    services = [SystemdConfig(name="a", unit="a.service")]
    faults = await systemd_units.faults(services, TrioNodeClock())
    assert [each.parts for each in faults] == ([helpers] if helpers else [])
