"""Hooks and commands that would fail in the guard's sandbox, and might still count as running."""

from types import SimpleNamespace

import pytest

from nefia.config.kinds import advice
from nefia.config.schema.services import CommandConfig, HookConfig


def notes(*argv):
    hook = HookConfig(name="a", on_promote=argv, on_demote=argv)
    return [*advice(SimpleNamespace(services=[hook, CommandConfig(name="b", run=argv)]))]


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("mount -t tmpfs data /srv", "docs/guides/volumes.md"),
        ('/bin/umount "$DIRECTORY"', "docs/guides/volumes.md"),
        ("timeout 5 mount.nfs server:/ /srv", "docs/guides/volumes.md"),
        ("drbdadm primary data", "docs/guides/volumes.md"),
        ("ip netns add blue", "kind: systemd"),
        ("chroot /srv/jail /bin/server", "kind: systemd"),
        ("touch /srv/primary", "ReadWritePaths="),
    ],
)
def test_it_is_found_as_arguments_inline_and_in_a_script(line, remedy, tmp_path):
    script = tmp_path / "promote"
    script.write_text(f"#!/bin/sh\n{line}\ndate >> /var/log/promoted\n")
    for argv in (line.split(), ["sh", "-ec", f"{line}; date"], [str(script)]):
        found = notes(*argv)
        assert [each.split()[0] for each in found] == ["on_promote", "on_demote", "run"]
        assert all(remedy in each for each in found)
        assert not any("systemd-run" in each for each in found), "that would remove the fence"


@pytest.mark.parametrize(
    "argv",
    [
        ("sh", "-c", "mount | grep -q /srv && mountpoint /srv"),
        ("logger", "mount", "failed"),
        ("/usr/bin/systemd-run", "--wait", "sh", "-c", "date; mount /srv"),
        ("systemctl", "start", "srv.mount"),
    ],
)
def test_what_works_there_gets_no_note(argv):
    assert not notes(*argv)


def test_a_queue_worker_behind_a_wrapper_is_noted():
    worker = ("nefia", "queue", "work", "--queue", "a", "--", "true")
    assert notes(*worker) == []
    for argv in (("env", "X=1", *worker), ("sh", "-c", " ".join(worker))):
        [note] = notes(*argv)
        assert "cuts its jobs off" in note
