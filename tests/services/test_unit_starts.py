"""What is asked of systemd just before a unit starts, and what a node without nftables lacks."""

import pytest

from nefia.api.remarks.unfenced import UnitLeavesFence
from nefia.base.errors import ServiceFailed
from nefia.config.schema.top_level import RaftConfig
from nefia.services import fencing_status, systemd_units
from nefia.services.guarded import promotion_file
from nefia.services.systemd_units import GATES, Units

UNIT = "a.service"


@pytest.fixture
def shown(drop_ins, monkeypatch):
    """The properties of each unit. A `daemon-reload` brings those of `on_disk` into force."""

    async def systemctl(verb, *arguments):
        if verb == "daemon-reload":
            units[UNIT] |= units.pop("on_disk") | {"NeedDaemonReload": "no"}
        asked = (units[each] for each in arguments if each in units)
        return "\n\n".join("\n".join(f"{k}={v}" for k, v in each.items()) for each in asked)

    drop_in = systemd_units.DROP_INS / f"{UNIT}.d/zz-nefia.conf"
    gated = {"Id": UNIT, "LoadState": "loaded", "DropInPaths": drop_in, "ExecCondition": GATES}
    units = {UNIT: gated}
    monkeypatch.setattr(systemd_units, "systemctl", systemctl)
    return units


async def prepared(state_dir):
    return await Units(state_dir, lambda: {UNIT}, set).prepare(UNIT)


async def test_an_edited_unit_is_read_again_and_its_failed_triggers_are_named(shown, tmp_path):
    shown[UNIT]["NeedDaemonReload"] = "yes"
    shown["on_disk"] = {"TriggeredBy": "a.socket a.path"}
    shown["a.socket"] = {"Id": "a.socket", "ActiveState": "failed"}
    shown["a.path"] = {"Id": "a.path", "ActiveState": "active"}
    assert (await prepared(tmp_path)).triggers == ("a.socket",)


async def test_a_masked_unit_does_not_start(shown, tmp_path):
    shown[UNIT]["LoadState"] = "masked"
    with pytest.raises(ServiceFailed, match=f"{UNIT} is masked; see systemctl status {UNIT}"):
        await prepared(tmp_path)


def test_without_nftables_only_an_address_that_expires_in_time_is_fenced():
    def faults(*, expires):
        raft = RaftConfig(heartbeat_timeout=20, leader_lease=2)
        return fencing_status.without_nftables("address", raft, "no module", expires=expires)

    assert faults(expires=True) == []
    assert len(faults(expires=False)) == 1


@pytest.mark.parametrize(
    ("version", "body", "said"),
    [(promotion_file.VERSION + 1, b"[]", "it has format"), (1, b"[ ]", "it is corrupt")],
)
def test_a_record_of_promotions_that_is_newer_or_corrupt_is_not_used(tmp_path, version, body, said):
    path = tmp_path / promotion_file.RECORD_NAME
    path.touch(0o600)
    path.write_bytes(promotion_file._first_line(b"[]", version) + b"\n" + body)
    with pytest.raises(promotion_file.Unusable, match=said):
        promotion_file.read(tmp_path)


@pytest.mark.parametrize(
    ("key", "cure"), [("ExecStart", "a Quadlet"), ("OnFailure", "Type=oneshot")]
)
def test_the_cure_for_work_outside_the_fence_depends_on_its_key(key, cure):
    assert cure in UnitLeavesFence(UNIT, key, "another unit").plain_remedy()
