"""Missing bounds on the input from a stranger or a lying member."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

ACCEPTING = "tests/net/test_net_acceptor.py"
VALIDATION = ("tests/raft/test_raft_validation.py",)
WIRE = ("tests/state/test_codec.py",)


def _mutant(name: str, file: str, old: str, new: str, tests: tuple[str, ...]) -> Mutant:
    return Mutant(22, name, file, old, new, tests, simulated=False)


HOSTILE_MUTANTS = (
    _mutant(
        "a message of any size is decoded",
        "nefia/state/codec.py",
        "    if len(data) > MAX_PLAIN_BYTES:\n",
        "    if False:\n",
        WIRE,
    ),
    _mutant(
        "a message may hold any number of locks",
        "nefia/state/codec.py",
        "default=0) > MAX_REVOCATIONS:\n",
        "default=0) < 0:\n",
        WIRE,
    ),
    _mutant(
        "a message may hold more members than a leader puts into one",
        "nefia/state/codec.py",
        "            if size_bytes > max_bytes:\n",
        "            if False:\n",
        WIRE,
    ),
    _mutant(
        "large messages of many are decoded in one go",
        "nefia/net/acceptor.py",
        "                await self._member_budget.spend(size_bytes)\n",
        "                pass\n",
        (f"{ACCEPTING}::test_large_messages_take_turns",),
    ),
    _mutant(
        "unfinished frames without limit",
        "nefia/net/acceptor.py",
        "            inbound.channel.on_data = partial(self._bound_strangers, inbound.peer)\n",
        "            pass\n",
        (f"{ACCEPTING}::test_unfinished_frames_of_strangers_are_bounded",),
    ),
    _mutant(
        "garbage stays until Python looks for cycles",
        "nefia/net/channel.py",
        "            _forget_tracebacks(end)\n",
        "",
        (f"{ACCEPTING}::test_the_memory_of_garbage_is_freed_at_once",),
    ),
    _mutant(
        "a term of any epoch is believed",
        "nefia/raft/validation.py",
        "    return epoch_of(later) - epoch_of(term) > MAX_EPOCHS_AHEAD\n",
        "    return False\n",
        VALIDATION,
    ),
    _mutant(
        "who was away for many epochs never comes back",
        "nefia/raft/validation.py",
        "    return raft.log.last_index == 0 or raft.repair.is_long_leaderless\n",
        "    return raft.log.last_index == 0\n",
        ("tests/raft/test_raft_epoch.py",),
    ),
    _mutant(
        "a digest question of any length is answered",
        "nefia/node/monitors/state_digest.py",
        "max_bytes=MAX_DIGESTS_BYTES)",
        "max_bytes=2**23)",
        ("tests/node/test_node_digests.py::test_a_long_query_is_refused",),
    ),
    _mutant(
        "delayed tasks of a restored state have had their turn before their time",
        "nefia/state/validation.py",
        "last_task + 1 if before_ms <= time_ms else 0)",
        "MAX_COUNTED)",
        ("tests/state/test_restore.py",),
    ),
)
