"""Whenever a daemon dies, the next one brings systemd into line. tests/trials/units/ has a real
systemd."""

from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from structlog.testing import capture_logs

from nefia.base.errors import ServiceFailed
from nefia.services import systemd_units
from nefia.services.systemd_units import GATES, MISSING_UNIT, Units

UNIT = "a.service"


class Killed(BaseException):
    """The daemon has died."""


class Systemd:
    """Runs one unit. Like the real systemd, it reads drop-ins only at a `daemon-reload`."""

    def __init__(self) -> None:
        self.file = systemd_units.DROP_INS / f"{UNIT}.d/zz-nefia.conf"
        self.has_later_reset = False
        """The operator has a later drop-in on disk that resets ExecCondition=."""
        self.is_file_hidden = False
        """An empty drop-in of the same name takes precedence."""
        self.refuses_stops = False
        self.state = "inactive"
        self.sub_state = "dead"
        self.reloads = 0
        self.errors: list[BaseException | None] = []
        """What happens instead of each of the next calls."""
        self.load()

    def load(self) -> None:
        text = self.file.read_text() if self.file.exists() and not self.is_file_hidden else ""
        self.has_drop_in = self.file.exists()
        self.has_gate = bool(text) and not self.has_later_reset
        self.refuses_starts = MISSING_UNIT in text

    def start(self) -> None:
        if not (self.has_gate or self.refuses_starts):
            self.state = "active"

    async def __call__(self, verb: str, *arguments: str) -> str:
        if self.errors and (error := self.errors.pop(0)):
            raise error
        if verb == "daemon-reload":
            self.reloads += 1
            self.load()
        elif verb == "stop":
            if self.refuses_stops:
                raise ServiceFailed("Operation refused")
            self.state = "inactive"
        shown = {
            "Id": UNIT,
            "LoadState": "loaded",
            "ActiveState": self.state,
            "SubState": self.sub_state,
            "DropInPaths": self.file if self.has_drop_in else "",
            "ExecCondition": GATES if self.has_gate else "",
            "Requires": MISSING_UNIT if self.refuses_starts else "",
        }
        return "\n".join(f"{name}={value}" for name, value in shown.items())


@pytest.fixture
def systemd(drop_ins, monkeypatch) -> Systemd:
    monkeypatch.setattr(systemd_units, "systemctl", fake := Systemd())
    return fake


def follower(state_dir: Path) -> Units:
    return Units(state_dir, lambda: {UNIT}, set)


async def test_a_gate_that_systemd_has_not_read_is_put_in_force(systemd, tmp_path):
    systemd_units.write_gates(tmp_path, [UNIT])
    systemd.start()
    assert systemd.state == "active"
    await follower(tmp_path).update()
    systemd.start()
    assert systemd.state == "inactive"


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seed", range(8))
async def test_no_mix_of_deaths_and_edits_lets_a_follower_run_the_unit(systemd, tmp_path, seed):
    random = Random(seed)
    units = follower(tmp_path)
    for _ in range(25):
        systemd.has_later_reset = random.random() < 0.3
        if random.random() < 0.5:
            systemd.file.unlink(missing_ok=True)
        systemd.load()
        for _ in range(random.randrange(4)):
            systemd.start()
            error = random.choice((Killed(), ServiceFailed("systemd does not answer")))
            systemd.errors = [None] * random.randrange(4) + [error]
            try:
                with suppress(ServiceFailed):
                    await units.update()
            except Killed:
                units = follower(tmp_path)
        systemd.errors = []
        for _ in range(2):  # A reset shows only once systemd has read the gate.
            systemd.start()
            await units.update()
        reloads = systemd.reloads
        systemd.start()
        assert systemd.state == "inactive"
        assert systemd.refuses_starts == systemd.has_later_reset
        await units.update()
        assert systemd.reloads == reloads


async def test_a_refusal_stays_while_systemd_does_not_answer(systemd, tmp_path):
    systemd_units.write_gates(tmp_path, [UNIT], reset=[UNIT])
    systemd.errors = [ServiceFailed("systemd does not answer")]
    await follower(tmp_path).update()
    assert MISSING_UNIT in systemd.file.read_text()


async def test_a_reload_that_does_not_help_is_not_repeated(systemd, tmp_path):
    systemd.is_file_hidden = True
    units = follower(tmp_path)
    for _ in range(10):
        systemd.start()
        await units.update()
        assert systemd.state == "inactive"
    assert systemd.reloads == 2, "one for the gate, and one for the refusal"


async def test_the_reload_after_a_removal_is_repeated_if_it_fails(systemd, tmp_path):
    await follower(tmp_path).update()
    units = Units(tmp_path, set, set)
    systemd.errors = [None, ServiceFailed("systemd does not answer")]
    with pytest.raises(ServiceFailed):
        await units.update()
    await units.update()
    assert not systemd.has_gate


@pytest.mark.parametrize(
    ("state", "sub_state", "is_stopped"),
    [
        ("active", "exited", True),
        ("reloading", "reload", True),
        ("activating", "start", True),
        ("activating", "condition", False),
        ("deactivating", "stop-post", False),
    ],
)
async def test_only_a_unit_that_is_past_its_gate_is_stopped(
    systemd, tmp_path, state, sub_state, is_stopped
):
    """A stop would make `systemctl start` fail, where the gate only skips the start."""
    systemd.state = state
    systemd.sub_state = sub_state
    await follower(tmp_path).update()
    assert (systemd.state == "inactive") == is_stopped


async def test_a_unit_that_a_guard_runs_is_left_alone(systemd, tmp_path):
    leader = tmp_path / "leader"
    other = tmp_path / "other"
    leader.mkdir()
    other.mkdir()
    systemd.state = "active"
    await Units(leader, lambda: {UNIT}, lambda: {UNIT}).update()
    await follower(other).update()
    assert systemd.state == "active"


async def test_a_stray_that_cannot_be_stopped_is_reported_while_it_runs(systemd, tmp_path):
    systemd.state = "active"
    systemd.refuses_stops = True
    units = follower(tmp_path)
    with capture_logs() as logs:
        await units.update()
        await units.update()
    assert [each["event"] for each in logs] == ["stray_unit_runs"]
    assert "Operation refused" in str(*units.remarks())
    systemd.state = "failed"
    await units.update()
    assert not units.remarks()
