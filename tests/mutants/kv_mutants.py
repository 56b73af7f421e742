"""Mistakes in the key-value store."""

from tests.mutants.mistakes import Mutant

STORE = "nefia/state/kv.py"
TESTS = "tests/state/test_kv.py"
SLOT_TESTS = "tests/state/test_slots.py"
CLIENT_TESTS = "tests/client/test_store_client.py"
NUMBER = 31


def _mutant(name: str, file: str, old: str, new: str, test: str, simulated: bool = False) -> Mutant:
    return Mutant(NUMBER, f"kv: {name}", file, old, new, (test,), simulated, "kv")


KV_MUTANTS = (
    _mutant(
        "the term of a write is not checked",
        STORE,
        "if term != self.entry_term:",
        "if False:",
        f"{TESTS}::test_a_write_of_another_term_is_refused",
        simulated=True,
    ),
    _mutant(
        "the version is checked before the term",
        STORE,
        "self._wrong_term(write.term) or self._wrong_version(write.key, write.if_version)",
        "self._wrong_version(write.key, write.if_version) or self._wrong_term(write.term)",
        f"{TESTS}::test_a_deposed_writer_is_never_told_of_a_conflict",
        simulated=True,
    ),
    _mutant(
        "any version will do",
        STORE,
        "if version == expected:",
        "if version or not expected:",
        f"{TESTS}::test_a_write_with_a_version_needs_that_version",
        simulated=True,
    ),
    _mutant(
        "a term from before a restore still writes",
        STORE,
        "if epoch_of(term) < epoch_of(self._tokens.last_token):",
        "if False:",
        f"{TESTS}::test_a_restored_value_is_safe_from_the_term_that_still_lasts",
    ),
    _mutant(
        "a straggler's refusal is remembered for its successor",
        "nefia/state/deduplication.py",
        'if isinstance(outcome, KvRefusal) and outcome.code == "lease_lost":',
        "if False:",
        f"{TESTS}::test_a_refusal_of_the_old_term_does_not_reach_the_successor",
    ),
    _mutant(
        "a slot's last id is forgotten at once",
        "nefia/state/slots.py",
        "return slot.last if slot else None",
        "return None",
        f"{SLOT_TESTS}::test_the_last_write_gets_its_first_answer_with_or_without_its_slot",
        simulated=True,
    ),
    _mutant(
        "a slot takes a lower counter",
        "nefia/state/slots.py",
        "write.counter > slot.counter:",
        "write.counter != slot.counter:",
        f"{SLOT_TESTS}::test_a_delayed_copy_of_an_earlier_write_is_refused",
        simulated=True,
    ),
    _mutant(
        "a slot goes on after an unknown attempt, so its id is forgotten too early",
        "nefia/client/attempts.py",
        "_leaves_slot_usable(error) and not self._may_have_happened:",
        "_leaves_slot_usable(error):",
        f"{CLIENT_TESTS}::test_an_unknown_outcome_retires_the_slot_even_if_a_retry_succeeds",
        simulated=True,
    ),
    _mutant(
        "a child that was forked without Python's hooks keeps its parent's slot",
        "nefia/client/attempts.py",
        "while slot.pid != pid:",
        "while False:",
        f"{CLIENT_TESTS}::test_a_fork_without_hooks_retires_the_slots",
        simulated=True,
    ),
    _mutant(
        "the term 0 of a leftover's command is no term",
        "nefia/client/kv_client.py",
        "    return int(text)\n",
        "    return int(text) or None\n",
        "tests/cli/test_cli_kv.py::test_a_write_carries_its_term",
    ),
    _mutant(
        "the workers' socket serves any key",
        "nefia/admin/worker_gate.py",
        "if not text.startswith(self.prefixes):",
        "if not self.prefixes:",
        "tests/admin/test_worker_gate.py::test_keys_are_granted_by_prefix",
    ),
)
