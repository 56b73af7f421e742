"""What a forked child does before it runs a command. The calls that last for good are stand-ins.

tests/services/test_confinement.py has a real guard and the real Landlock.
"""

import errno
import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from nefia.base import accounts, command_runner, procfs
from nefia.config.schema.service_base import Declared
from nefia.guard import sandbox
from nefia.guard.commands import IN_BACKGROUND
from nefia.guard.kinds.virtual_ip.service import plain_lifetime
from nefia.guard.loop import GuardLoop
from nefia.linux import landlock


def declared(**keys):
    return Declared(**dict.fromkeys(Declared._fields, ()) | keys)


def failing(number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    return fail


@pytest.mark.parametrize(
    ("directory", "flags", "is_refused"),
    [("/usr", os.ST_RDONLY, True), ("/usr", 0, False), ("/mnt", os.ST_RDONLY, False)],
)
def test_data_that_the_unit_keeps_read_only_is_refused(monkeypatch, directory, flags, is_refused):
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_flag=flags))
    places = declared(data=("/no/such/directory", directory))
    if is_refused:
        with pytest.raises(OSError, match=r"ReadWritePaths=-/usr .* restart nefia-guard nefia"):
            sandbox.require_writable(places)
    else:
        sandbox.require_writable(places)


def test_only_accepted_local_data_is_made_before_the_confinement(tmp_path, monkeypatch):
    allowed = []
    monkeypatch.setattr(landlock, "allow_writes_only_in", allowed.extend)
    local = (str(tmp_path), str(tmp_path / "cache/a"))
    sandbox.confine(declared(data=(str(tmp_path / "db"),), accept_local_data=local))
    assert (tmp_path / "cache/a").is_dir()
    assert not (tmp_path / "db").exists()
    assert {*allowed} == {*sandbox.SCRATCH, *sandbox.MAIL_SPOOLS, *local, str(tmp_path / "db")}


def test_a_command_does_not_run_unconfined(monkeypatch):
    monkeypatch.setattr(landlock, "allow_writes_only_in", failing(errno.ENOSYS))
    with pytest.raises(OSError, match="cannot be confined to its data with Landlock"):
        sandbox.confine(declared())


@pytest.mark.parametrize("is_confined", [True, False])
def test_no_setting_of_the_unit_gives_a_confined_command_privileges(is_confined):
    said = sandbox.hint("sudo: no new privileges", "nefia-guard", is_confined=is_confined)
    assert ("systemctl edit" in said) != is_confined
    assert "kind: systemd" in said


@pytest.mark.parametrize(("number", "said"), [(errno.EPERM, "a filter"), (errno.ENOSYS, "lacks")])
def test_landlock_is_forbidden_or_missing(monkeypatch, number, said):
    monkeypatch.setattr(landlock, "_abi", failing(number))
    assert said in landlock.why_unavailable.__wrapped__()


@pytest.mark.parametrize(("abi", "truncate"), [(2, 0), (3, landlock._TRUNCATE)])
def test_a_rule_has_only_known_rights_and_an_existing_directory(
    tmp_path, monkeypatch, abi, truncate
):
    def syscall(number, *arguments):
        calls.append((number, arguments))
        return os.open(os.devnull, os.O_RDONLY) if number == landlock._SYS_CREATE_RULESET else 0

    calls = []
    monkeypatch.setattr(landlock, "_abi", lambda: abi)
    monkeypatch.setattr(landlock, "_libc", SimpleNamespace(syscall=syscall, prctl=lambda *_: 0))
    landlock.allow_writes_only_in([str(tmp_path / "missing"), str(tmp_path)])
    (_, (handled, *_)), *later = calls
    assert int.from_bytes(handled, "little") & landlock._TRUNCATE == truncate
    assert [number for number, _ in later] == [landlock._SYS_ADD_RULE, landlock._SYS_RESTRICT_SELF]


@pytest.mark.parametrize(("umask", "calls"), [(0, [0]), (0o27, [0o27]), (None, [])])
def test_an_account_brings_its_umask(monkeypatch, umask, calls):
    found = []
    monkeypatch.setattr(accounts, "drop_protection", lambda: None)
    monkeypatch.setattr(accounts, "os", SimpleNamespace(umask=found.append, geteuid=lambda: 1000))
    accounts.become(SimpleNamespace(umask=umask))
    assert found == calls


def test_a_group_of_another_user_still_has_members(monkeypatch):
    monkeypatch.setattr(os, "killpg", failing(errno.EPERM))
    assert command_runner._has_members(1)


def test_a_process_that_is_gone_has_no_pending_signals():
    assert procfs.pending_signals(2**22 + 1) == set()


def test_an_address_outlives_its_lease_by_a_second_even_just_before_a_renewal():
    assert plain_lifetime(lease=2.5, period=0.5) == 4
    assert plain_lifetime(lease=2.5, period=0.6) == 5


@pytest.mark.parametrize("has_new_process", [True, False])
def test_a_command_that_has_left_a_process_behind_has_gone_to_the_background(has_new_process):
    guard = Mock()
    guard._children.has_new_process.return_value = has_new_process
    GuardLoop._ended(guard, Mock(mask=Mock(output=lambda _: "")), code=0)
    detail = guard._machine.done.call_args.kwargs["detail"]
    assert detail.endswith(IN_BACKGROUND) == has_new_process


def test_work_that_needs_a_kernel_lock_is_queued_once_and_awaited_by_the_last_fence(monkeypatch):
    monkeypatch.setattr("nefia.guard.loop.lock_threads", threads := Mock())
    plan = Mock()
    guard = Mock(_machine=Mock(plans=[plan, Mock(lock=None)]))
    GuardLoop._renew(guard, plan, lease_end=1.0, extension=0.0)
    threads.submit_once.assert_called_once_with(plan.lock, plan.maintain)
    GuardLoop._fence_all(guard)
    threads.wait_for.assert_called_once_with(plan.lock)
