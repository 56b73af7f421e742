"""The importer of docs/start/python.md on real daemons, and the store in a rolling upgrade."""

import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice
from pathlib import Path

import pytest

import nefia
from tests.lab import faults
from tests.lab.closed_directories import open_python_to_all
from tests.lab.cluster import store_of
from tests.lab.hosts import needs_hosts
from tests.lab.observer import Check
from tests.lab.services import command
from tests.lab.trusted import command_line
from tests.manual.pages import program
from tests.waiting import repeating, until

PAGE = "docs/guides/kv.md"
KEY = "importer/cursor"
NEFIA = (sys.executable, "-m", "nefia")
FAULTS = (faults.kill, faults.freeze, faults.partition, faults.switchover, faults.freeze_all)
MAX_PUTS = 100_000


@pytest.fixture
def public():
    """A directory that the user of a service may read."""
    directory = Path(tempfile.mkdtemp(prefix="nefia-"))
    directory.chmod(0o755)
    yield directory
    shutil.rmtree(directory)


@pytest.fixture
def importer(public):
    path = public / "importer.py"
    path.write_text(program("docs/start/python.md", "importer.py"))
    return command("importer", sys.executable, path)


def cursor_on(node):
    return int(store_of(node).get(KEY, default="0").value)


def await_progress(node):
    before = cursor_on(node)
    until(lambda: cursor_on(node) > before + 1, "the importer goes on")


def imported_rows(site):
    """Count how often each row was imported, by the importer's output in the guards' logs."""
    logs = "".join(machine.log_text for machine in site.machines)
    return Counter(map(int, re.findall(r"imported row (\d+)", logs)))


@needs_hosts
def test_the_cursor_never_goes_back(site, importer, sized):
    site.form(importer)
    seen = []
    readers = cycle(site.machines)

    def read():
        if answer := next(readers).ask("kv_get", key=KEY, forward=True):
            seen.append((int(answer["value"]), answer["version"]))

    count = sized(len(FAULTS), 20, 100)
    with repeating(read, 0.02):
        for fault in islice(cycle(FAULTS), count):
            site.cluster.wait_healthy()
            old = site.serving()
            await_progress(old)
            with fault(old):
                await_progress(site.serving(but=old))
            old.wait_ready()
    site.cluster.wait_healthy()
    site.serving().call("service_stop", name="importer")
    site.cluster.wait_equal()
    for column in zip(*seen, strict=True):
        assert list(column) == sorted(column)
    last = seen[-1][0]
    rows = imported_rows(site)
    assert last > 2 * count
    assert rows.keys() >= set(range(1, last + 1)), "no row is left out"
    repeated = rows.total() - len(rows)
    assert repeated <= count, "a fault repeats at most the row that it has interrupted"
    print(f"{count} faults, {len(seen)} reads, {last} rows, {repeated} imported again")


@needs_hosts
def test_after_an_exception_the_importer_reads_its_cursor_anew(site, importer):
    site.observer.waive(Check.TRACEBACK, because="the importer prints its exception")
    leader = site.form(importer)
    await_progress(leader)
    store_of(leader).put(KEY, "5000")
    await_progress(leader)
    assert cursor_on(leader) > 5000
    assert "Conflict" in leader.log_text


@needs_hosts
def test_an_escaped_process_is_refused_but_a_planned_stop_is_not(site, importer):
    saved = site.directory / "environment"
    hook = {
        "name": "hook",
        "kind": "hook",
        "on_promote": ["sh", "-c", f'env -u NEFIA_SERVICE_RUN >"{saved}-$NEFIA_TERM"'],
        "on_demote": command_line(*NEFIA, "kv", "put", "stopped", "as planned"),
        "stop_timeout": "60s",
    }
    old = site.form(importer, hook)
    lines = Path(f"{saved}-{old.status()['term']}").read_text().splitlines()
    environment = dict(line.split("=", 1) for line in lines)

    def escaped(*words):
        """Run a command with a service's variables, but where the guard does not find it."""
        argv = [*NEFIA, "kv", *words]
        return subprocess.run(argv, env=environment, capture_output=True, text=True)

    assert escaped("put", "other", "in its term").returncode == 0
    with faults.switchover(old):
        new = site.serving(but=old)
    assert store_of(new).get("stopped").value == "as planned"
    await_progress(new)
    before = cursor_on(new)
    for words in (("put", KEY, "0"), ("put", KEY, "0", "--if-version", "1"), ("delete", KEY)):
        assert escaped(*words).stderr.startswith("error: lease_lost:")
    assert int(escaped("get", KEY).stdout) >= before
    assert escaped("put", "other", "on purpose", "--unfenced").returncode == 0


@needs_hosts
def test_a_restored_cursor_is_not_overwritten(site, importer):
    leader = site.form(importer)
    follower = site.others(leader)[0]
    kv = store_of(follower)
    await_progress(leader)
    leader.call("service_stop", name="importer")
    until(lambda: leader.status()["services"][0]["state"] == "stopped", "the importer has stopped")
    saved = kv.get(KEY)
    file = str(site.directory / "saved.snapshot")
    leader.ok("snapshot", "save", file)
    term = leader.status()["term"]
    later = [kv.put(KEY, "1000000", term=term), kv.put("added", "since")]
    preview = leader.ok("snapshot", "restore", file, "--dry-run")
    assert f"{KEY} would be changed" in preview
    assert "added would be deleted" in preview
    assert "1000000" not in preview

    def write_until_refused():
        later.extend(kv.put(KEY, str(1_000_000 + n), term=term) for n in range(MAX_PUTS))

    with ThreadPoolExecutor(1) as straggler:
        writing = straggler.submit(write_until_refused)
        leader.ok("snapshot", "restore", file, "--yes")
        assert isinstance(writing.exception(), nefia.LeaseLost)
    assert list(kv.list()) == [saved]
    site.leader().call("service_start", name="importer")
    await_progress(follower)
    resumed = kv.get(KEY)
    assert int(resumed.value) < 1_000_000
    assert resumed.version > max(each.version for each in later)
    assert imported_rows(site)[1] == 1


@needs_hosts
def test_a_service_with_its_own_user_uses_its_own_socket(site, importer):
    for machine in site.machines:
        open_python_to_all(machine.host)
    trespass = ("sh", "-c", '"$@"; exec sleep infinity', "-", *NEFIA, "kv", "put", "payroll", "0")
    user = {"user": "daemon", "keys": ["importer/"]}
    old = site.form(importer | user, command("trespasser", *trespass, **user))
    await_progress(old)
    until(lambda: "does not grant the key" in old.log_text, "the other key is refused")
    with faults.switchover(old):
        await_progress(site.serving(but=old))
    assert [each.key for each in store_of(old).list()] == [KEY]
