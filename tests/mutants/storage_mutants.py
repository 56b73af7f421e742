"""Mistakes in the code that makes a node's data durable."""

from tests.mutants.mistakes import Mutant

LOG_FILES = "nefia/storage/wal/log_files.py"
LOG_INDEX = "nefia/storage/wal/index.py"
LOG_READER = "nefia/storage/wal/reader.py"
STABLE_STORE = "nefia/storage/wal/stable_store.py"
WAL_FORMAT = "nefia/storage/wal/format.py"
DIRECT_WRITER = "nefia/storage/wal/direct_writer.py"

STORAGE_MUTANTS = (
    Mutant(
        13,
        "the old log goes before its snapshot counts",
        LOG_FILES,
        "                self._runs = Runs(write.snapshot)\n",
        "                self._runs = Runs(write.snapshot)\n"
        "                for each in self._state.segments:\n"
        "                    files.remove(self._path / name_of(each.number))\n",
        ("tests/storage/test_snapshot_steps.py",),
        simulated=False,
    ),
    Mutant(
        15,
        "a damaged frame is taken for one that was never written whole",
        WAL_FORMAT,
        "corrupt = at in heads or _CORRUPT in rest or _BEGINS in rest",
        "corrupt = False",
        (
            "tests/storage/test_corruption.py"
            "::test_a_corrupt_end_is_distinguished_from_one_that_was_never_written",
        ),
        simulated=False,
    ),
    Mutant(
        15,
        "a frame that is lost in the middle goes unnoticed",
        LOG_INDEX,
        "            self.behind.append(LogIndex(head.first - 1))\n",
        "            self.log = LogIndex(head.first - 1)\n",
        ("tests/storage/test_corruption.py::test_no_corruption_is_taken_for_anything_else",),
        simulated=False,
    ),
    Mutant(
        15,
        "nobody misses the end of a log",
        LOG_READER,
        "    if durable > (last.head.sequence if last else 0):\n",
        "    if durable > (last.head.sequence if last else durable):\n",
        ("tests/storage/test_corruption.py::test_no_corruption_is_taken_for_anything_else",),
        simulated=False,
    ),
    Mutant(
        1,
        "a vote stands in one file only when it is given",
        STABLE_STORE,
        "        for fd in self._fds:\n",
        "        for fd in self._fds[:1]:\n",
        ("tests/storage/test_corruption.py::test_no_corruption_is_taken_for_anything_else",),
        simulated=False,
    ),
    Mutant(
        15,
        "unsynced entries are not rewritten",
        LOG_FILES,
        "            kept = in_use[:-1] if self.corruption is None else []\n"
        "            spans = log.spans(log.first_in(in_use[-1].number) if kept else "
        "log.first_index)\n",
        "            kept = in_use if self.corruption is None else []\n"
        "            spans = [] if kept else log.spans(log.first_index)\n",
        ("tests/storage/test_log_files.py::test_acknowledged_writes_survive",),
        simulated=False,
    ),
    Mutant(
        18,
        "entries are acknowledged when the thread has been asked to write them",
        DIRECT_WRITER,
        "        self._then = then\n        return True\n",
        "        self._then = lambda _: None\n"
        "        then(outcome.Value(None))\n"
        "        return True\n",
        ("tests/storage/test_direct_writer.py::test_a_write_that_the_disk_refuses_is_an_error",),
        simulated=False,
    ),
    Mutant(
        18,
        "what is written is not synced",
        DIRECT_WRITER,
        " | os.O_DSYNC",
        "",
        ("tests/storage/test_direct_writer.py::test_a_write_is_durable_when_it_has_ended",),
        simulated=False,
    ),
    Mutant(
        15,
        "a failed write may be tried again",
        LOG_FILES,
        "            self._failure = files.disk_failed(self._path, error)\n"
        "            raise self._failure from error\n",
        "            raise files.disk_failed(self._path, error) from error\n",
        (
            "tests/storage/test_store_contract.py"
            "::test_after_a_failed_write_all_are_refused_until_reopened",
        ),
        simulated=False,
    ),
    Mutant(
        1,
        "the names of the vote's files are not synced",
        "nefia/storage/wal/stable_store.py",
        "files.sync_directory(path)",
        "pass",
        ("tests/storage/test_syncs.py",),
        simulated=False,
    ),
)
