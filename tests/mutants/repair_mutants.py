"""Mistakes that erase sound data or prevent a repair: see `mistakes`."""

from tests.mutants.mistakes import Mutant

CORE = "nefia/raft/core.py"
GAPS = "nefia/node/replication/log_repair.py"
LOG_FILES = "nefia/storage/wal/log_files.py"
LOG_INDEX = "nefia/storage/wal/index.py"
SNAPSHOT_FILES = "nefia/storage/snapshot/file_store.py"
SNAPSHOT_REPAIR = "nefia/node/snapshot/repair.py"
TAIL_CHECK = "nefia/node/replication/tail_check.py"

TAILS = "tests/node/test_tail_check.py"
NODES = "tests/node/test_node_repair.py"
FILES = "tests/storage/test_nothing_erased.py"


def simulated(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    return Mutant(25, name, file, old, new, (test,), simulator="corruptions")


def tested(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    return Mutant(25, name, file, old, new, (test,), simulated=False)


REPAIR_MUTANTS = (
    tested(
        "a node votes before it has compared the end of its log",
        TAIL_CHECK,
        "bool(self._voters) and not raft.repair.has_amnesia",
        "False",
        f"{TAILS}::test_the_last_copy_survives_the_election",
    ),
    tested(
        "a voter that reads its entries slowly is passed over",
        TAIL_CHECK,
        "max(heard_at, self._mesh.poll().get(voter, heard_at))",
        "heard_at",
        f"{TAILS}::test_a_voter_that_answers_slowly_is_waited_for",
    ),
    tested(
        "a lack of memory is taken for malformed bytes",
        "nefia/state/codec.py",
        "    except MemoryError:\n        raise\n",
        "",
        f"{FILES}::test_a_failure_of_the_environment_is_no_verdict_on_the_data",
    ),
    simulated(
        "a node without a sound snapshot erases its log",
        "nefia/storage/startup.py",
        "        machine = None\n",
        "        machine = None\n"
        "        from nefia.raft.entries import EMPTY_BASE\n"
        "        await store.write(Write(0, snapshot=EMPTY_BASE))\n",
        f"{NODES}::test_two_corrupt_snapshots_and_a_third_node_that_lags",
    ),
    simulated(
        "a fetched snapshot replaces the entries after it",
        CORE,
        "                self._load_snapshot(snapshot)\n        elif",
        "                self.commit_index = 0\n"
        "                self.restore(snapshot)\n        elif",
        f"{NODES}::test_a_member_applies_its_log_to_make_the_snapshot",
    ),
    simulated(
        "a node without a snapshot stands for election",
        "nefia/raft/repair.py",
        "repair is None and not self.lacks_snapshot\n",
        "repair is None\n",
        f"{NODES}::test_a_node_without_its_snapshot_votes_and_stores_but_never_leads",
    ),
    simulated(
        "only a leader is asked for a snapshot",
        SNAPSHOT_REPAIR,
        "            if wanted is None:\n                break\n",
        "            if wanted is None or peer != self._raft.leader_id:\n                break\n",
        f"{NODES}::test_a_member_applies_its_log_to_make_the_snapshot",
    ),
    tested(
        "a member does not learn from the question what is committed",
        SNAPSHOT_REPAIR,
        "                self._replica.post(learn)\n",
        "",
        f"{NODES}::test_a_member_applies_its_log_to_make_the_snapshot",
    ),
    tested(
        "the end of a log is filled from another branch",
        GAPS,
        "found.pop(0).term != end.term:",
        "found.pop(0).term < 0:",
        f"{NODES}::test_entries_of_another_branch_do_not_fill_the_end_of_a_log",
    ),
    tested(
        "a snapshot inside a gap drops the entries behind the gap",
        LOG_INDEX,
        "            conflicts = later[0].start.term < place.term\n",
        "            conflicts = later[0].first_index > place.index + 1\n",
        "tests/storage/test_store_contract.py::test_a_snapshot_inside_a_gap_keeps_what_is_behind_the_gap",
    ),
    tested(
        "a decoder decides that a snapshot is corrupt",
        SNAPSHOT_FILES,
        "                    if _matches_checksum(where, info):\n",
        "                    if False:\n",
        f"{FILES}::test_a_failure_of_the_environment_is_no_verdict_on_the_data",
    ),
    tested(
        "state files that cannot be read count as lost",
        "nefia/storage/wal/stable_store.py",
        "            raise each\n",
        "            pass\n",
        f"{FILES}::test_a_failure_of_the_environment_is_no_verdict_on_the_data",
    ),
    tested(
        "a corrupt log is replaced without being set aside",
        LOG_FILES,
        "                set_aside.keep_log(self._path, files.ASIDE_PREFIX)\n",
        "                pass\n",
        f"{FILES}::test_entries_that_were_misread_are_reinstated",
    ),
    tested(
        "a snapshot that recover left out replaces the new log",
        "nefia/storage/startup.py",
        "            await store.snapshots.discard(info)\n",
        "            pass\n",
        f"{FILES}::test_a_snapshot_that_recover_left_out_never_replaces_the_new_log",
    ),
    tested(
        "replaced entries come back from a log that was set aside",
        LOG_INDEX,
        " and run.term_at(through.index) == through.term:",
        ":",
        f"{FILES}::test_replaced_entries_of_an_older_log_are_not_taken_back",
    ),
    tested(
        "recover gives up a log that a survivor can repair",
        "nefia/storage/recovery/plan.py",
        "        if best is not None and 0 < each.needs_index <= best.last_index:\n",
        "        if False:\n",
        f"{FILES}::test_recover_gives_up_no_log_that_a_survivor_can_repair",
    ),
)
