"""The failed stop of a oneshot unit is repeated. tests/trials/test_stops.py has a real systemd."""

import pytest

from nefia.services import toggles
from nefia.services.toggles import POLLS_PER_REPEAT, Toggles, repeater_of, repeater_text

UNIT = "volume.service"
FILES = """# /etc/systemd/system/volume@.service
[Unit]
Wants=other.service
[Service]
User=disk
ExecStart=mount /srv/%i
ExecStop=sh -c '\\
  [ -d /srv/%i ] && logger %n %N %p 100%%n'
[Install]
WantedBy=multi-user.target

# /etc/systemd/system/volume@.service.d/detach.conf
[Service]
ExecStop=detach"""
STOP_HAS_FAILED = {"ActiveState": "failed", "Result": "exit-code", "active_at": 2}
START_HAS_FAILED = {"ActiveState": "failed", "Result": "exit-code", "active_at": 0}


class Systemd:
    def __init__(self):
        self.unit = {}
        self.repeater_state = "inactive"
        self.repeats = 0

    async def systemctl(self, verb, *arguments):
        if verb == "start":
            assert (toggles.REPEATERS / arguments[-1]).exists()
            self.repeats += 1
        elif verb == "reset-failed":
            self.unit = {"ActiveState": "inactive"}
        return FILES

    async def show(self, units, *names):
        times = {
            "InactiveExitTimestampMonotonic": "1",
            "ActiveEnterTimestampMonotonic": str(self.unit.get("active_at", 0)),
        }
        found = {UNIT: self.unit | times, repeater_of(UNIT): {"ActiveState": self.repeater_state}}
        return [dict.fromkeys(names, "") | found[unit] for unit in units]

    def daemon(self):
        return Toggles(self.systemctl, self.show)


@pytest.fixture
def systemd(tmp_path, monkeypatch):
    monkeypatch.setattr(toggles, "GATES", tmp_path)
    monkeypatch.setattr(toggles, "REPEATERS", tmp_path)
    (tmp_path / f"{UNIT}.toggle").touch()
    return Systemd()


async def poll(daemon, times=1, started=()):
    for _ in range(times):
        await daemon.update(toggles.marked(), started)
    return [each.code() for each in daemon.remarks()]


@pytest.mark.parametrize("unit", [STOP_HAS_FAILED, START_HAS_FAILED | {"Result": "signal"}])
async def test_the_stop_is_repeated_until_the_unit_is_inactive(systemd, tmp_path, unit):
    systemd.unit = unit
    daemon = systemd.daemon()
    assert await poll(daemon, 2 * POLLS_PER_REPEAT) == ["unit_not_stopped"]
    assert systemd.repeats == 2

    systemd.unit = {"ActiveState": "inactive"}
    assert await poll(daemon) == []
    assert list(tmp_path.iterdir()) == []


async def test_a_start_that_has_failed_by_itself_needs_no_stop(systemd, tmp_path):
    systemd.unit = START_HAS_FAILED
    assert await poll(systemd.daemon(), 2) == []
    assert systemd.repeats == 0
    assert list(tmp_path.iterdir()) == []


async def test_a_failed_start_and_a_new_daemon_forget_no_failed_stop(systemd):
    systemd.unit = STOP_HAS_FAILED
    await systemd.daemon().before_start(UNIT)
    systemd.unit = START_HAS_FAILED
    assert await poll(systemd.daemon()) == ["unit_not_stopped"]


async def test_nothing_is_repeated_while_the_guard_starts_the_unit(systemd):
    systemd.unit = STOP_HAS_FAILED
    daemon = systemd.daemon()
    assert await poll(daemon, started=[UNIT]) == ["unit_not_stopped"]
    systemd.unit = {"ActiveState": "inactive"}  # The guard has run `reset-failed`.
    assert await poll(daemon, started=[UNIT]) == ["unit_not_stopped"]
    systemd.unit = {"ActiveState": "active"}
    assert await poll(daemon, started=[UNIT]) == []
    assert systemd.repeats == 0
    assert toggles.marked() == {UNIT}


async def test_a_slow_repeat_is_not_overtaken(systemd):
    systemd.unit = STOP_HAS_FAILED
    systemd.repeater_state = "deactivating"
    assert await poll(systemd.daemon(), 2 * POLLS_PER_REPEAT) == ["unit_not_stopped"]
    assert systemd.repeats == 0


def test_the_repeater_has_the_units_settings_and_name_and_none_of_its_dependencies():
    text = repeater_text("volume@a.service", FILES)
    assert "\nUser=disk\n" in text
    assert "[ -d /srv/%i ] && logger volume@a.service volume@a volume 100%%n'\n" in text
    assert "\nExecStop=detach\n" in text
    assert text.index("ExecStart=mount") < text.index("\nExecStart=\n")
    assert "Wants=" not in text
    assert "WantedBy=" not in text
