"""Reads a unit's lines from a real journald, which runs in namespaces of its own."""

import subprocess
import sys
from pathlib import Path

import pytest

from nefia.base.execute import execute
from nefia.base.mask import Mask
from nefia.services import unit_journal
from tests.config.pushed_files import as_root, with_namespaces
from tests.waiting import at_leisure

JOURNALD = "/lib/systemd/systemd-journald"
pytestmark = [
    pytest.mark.release,
    as_root,
    with_namespaces,
    pytest.mark.skipif(not Path(JOURNALD).exists(), reason="needs systemd-journald"),
]

START = f"""
    mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs /var/log
    echo 0123456789abcdef0123456789abcdef > /run/id && mount --bind /run/id /etc/machine-id
    mkdir -p /run/systemd/journal.shop
    RUNTIME_DIRECTORY=/run/systemd/journal.shop exec {JOURNALD} shop
"""
PRINT = """import socket, sys
journal = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
record = f"OBJECT_SYSTEMD_UNIT=web.service\\nMESSAGE={sys.argv[1]}\\n"
journal.sendto(record.encode(), "/run/systemd/journal.shop/socket")
"""


@pytest.fixture
def run(monkeypatch):
    """Return a function that runs a command beside the journal of LogNamespace=shop."""
    with subprocess.Popen(["unshare", "--mount", "--net", "sh", "-ec", START]) as journald:
        inside = ["nsenter", f"--target={journald.pid}", "--mount"]
        monkeypatch.setattr(unit_journal, "execute", lambda argv: execute([*inside, *argv]))
        try:
            socket = Path(f"/proc/{journald.pid}/root/run/systemd/journal.shop/io.systemd.journal")
            at_leisure(socket.exists, "journald listens")
            yield lambda *argv: subprocess.run([*inside, *argv], check=True)
        finally:
            journald.kill()


async def test_no_line_is_skipped_or_repeated_after_a_vacuum(run):
    cursor = ""

    async def follow(*printed):
        nonlocal cursor
        for text in printed:
            run(sys.executable, "-c", PRINT, text)
        run("journalctl", "--namespace=shop", "--sync")
        records = await unit_journal.read_journal("web.service", cursor, 10)
        lines, last = unit_journal.lines_of(records, Mask(()), cursor)
        cursor = last or cursor
        return [each.text for each in lines]

    assert await follow("one", "two") == ["one", "two"]
    assert await follow() == []
    assert await follow("three") == ["three"]

    run("journalctl", "--namespace=shop", "--rotate")
    run("journalctl", "--namespace=shop", "--vacuum-size=1")
    assert await follow() == []
    assert await follow("four", "five") == ["four", "five"]
    cursor = ""
    assert await follow() == ["four", "five"], "the earlier lines are vacuumed"
