"""The recipe's scripts with Litestream alone, where a test decides which rows are replicated."""

import os
import shutil
import sqlite3
import subprocess
from contextlib import closing, contextmanager

import pytest

from tests.lab.hosts import needs
from tests.trials.data.litestream import BEFORE, FIRST_START, SETTINGS, TOP, WITH
from tests.waiting import at_leisure

pytestmark = needs("micromamba", "sqlite3")


class Node:
    """A directory that stands in for a machine. All nodes have the same replica."""

    def __init__(self, workdir, name, litestream):
        self.top = workdir / name
        self.database = self.top / "db/db.sqlite3"
        self.database.parent.mkdir(parents=True)
        self._places = {
            TOP: self.top,
            "/var/nas": workdir,
            "/usr/local/bin": litestream.parent,
            "/proc/sys/kernel/random": self.top,
            "runuser -u shop -- ": "",
        }
        (self.top / "boot_id").write_text("first")
        (settings := self.top / "litestream.yml").write_text(self._adapted(SETTINGS.text))
        self._env = {
            "PATH": f"{litestream.parent}:{os.environ['PATH']}",
            "LITESTREAM_CONFIG": str(settings),
            "NEFIA_NODE_ID": name,
        }

    def _adapted(self, text):
        for path, stand_in in self._places.items():
            text = text.replace(path, str(stand_in))
        return text

    def run(self, script, *arguments):
        """Return whether the script succeeds."""
        argv = ["sh", "-c", self._adapted(script), "sh", *arguments]
        return subprocess.run(argv, env=self._env, check=False).returncode == 0

    def fill_replica(self):
        assert self.run(FIRST_START.text[FIRST_START.text.index("if ") :].partition("nefia")[0])

    @contextmanager
    def leads(self):
        """Litestream runs, and is then killed. So no row that is written later is replicated."""
        assert self.run(BEFORE.text)
        with subprocess.Popen(["litestream", "replicate"], env=self._env) as process:
            try:
                at_leisure(lambda: self.run(WITH.text, "true"), "Litestream replicates")
                yield
                assert self.run(WITH.text, "true")
            finally:
                process.kill()

    def connect(self):
        return closing(sqlite3.connect(self.database, autocommit=True, timeout=10))

    def write(self, text):
        with self.connect() as database:
            database.execute("create table if not exists rows (text)")
            database.execute("insert into rows values (?)", [text])

    def rows(self):
        with self.connect() as database:
            return [text for (text,) in database.execute("select text from rows")]


@pytest.fixture
def nodes(workdir, litestream):
    """The first has led, and has crashed with a row that the replica lacks."""
    a, b = (Node(workdir, name, litestream) for name in "ab")
    a.fill_replica()
    with a.leads():
        a.write("replicated")
    a.write("last")
    return a, b


def test_a_node_keeps_its_database_if_no_other_has_led_since(nodes):
    a, b = nodes
    with a.leads():
        assert a.rows() == ["replicated", "last"]
    with b.leads():
        assert b.rows() == ["replicated", "last"]


def test_a_node_takes_the_replica_once_another_has_led(nodes):
    a, b = nodes
    with b.leads():
        b.write("from b")
    with a.leads():
        a.write("from a")
    a.write("before the crash")
    with a.leads():
        assert a.rows() == ["replicated", "from b", "from a", "before the crash"]
    with b.leads():
        assert b.rows() == a.rows()


def test_a_node_that_has_only_restored_has_not_written(nodes):
    a, b = nodes
    assert b.run(BEFORE.text)
    with a.leads():
        assert a.rows() == ["replicated", "last"]
    with b.leads():
        assert b.rows() == ["replicated", "last"]


def test_a_disk_that_has_gone_back_in_a_reboot_does_not_replace_the_replica(nodes):
    a, _ = nodes
    shutil.copy(a.database, earlier := a.top / "earlier")
    with a.leads():
        a.write("newer")
    shutil.rmtree(a.database.parent)
    a.database.parent.mkdir()
    earlier.rename(a.database)
    (a.top / "boot_id").write_text("second")
    with a.leads():
        assert a.rows() == ["replicated", "last", "newer"]


def test_a_database_that_was_made_afresh_does_not_replace_the_replica(nodes):
    a, _ = nodes
    shutil.rmtree(a.database.parent)
    a.database.parent.mkdir()
    a.write("stray")
    a.fill_replica()
    with a.leads():
        assert a.rows() == ["replicated"]


def test_what_a_job_writes_while_litestream_is_down_is_replicated(nodes):
    """The job's checkpoint lets SQLite reuse the log, of which Litestream has missed the end."""
    a, b = nodes
    with a.connect() as job:
        with a.leads():
            job.execute("create table filler as select randomblob(1e5)")
        job.execute("insert into rows values ('missed')")
        job.execute("pragma wal_checkpoint(restart)")
        job.execute("update _litestream_seq set seq = seq + 1")
        with a.leads():
            pass
    with b.leads():
        assert b.rows() == ["replicated", "last", "missed"]


def test_nothing_starts_without_the_replica(nodes, workdir):
    a, _ = nodes
    shutil.rmtree(workdir / "replica")
    assert not a.run(BEFORE.text)
    assert not a.run(WITH.text, "true")
    assert a.rows() == ["replicated", "last"]
