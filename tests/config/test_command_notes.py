"""The notes of `config check` on commands. It does not predict what the sandbox will refuse."""

from types import SimpleNamespace

from nefia.config.kinds import advice
from nefia.config.schema.services import CommandConfig, HookConfig


def notes(*argv):
    hook = HookConfig(name="a", on_promote=argv, on_demote=argv)
    return [*advice(SimpleNamespace(services=[hook, CommandConfig(name="b", run=argv)]))]


def test_a_command_is_not_read_for_what_it_may_do():
    assert notes("sh", "-c", "mount /srv && touch /srv/primary") == []


def test_a_queue_worker_behind_a_wrapper_is_noted():
    worker = ("nefia", "queue", "work", "--queue", "a", "--", "true")
    assert notes(*worker) == []
    for argv in (("env", "X=1", *worker), ("sh", "-c", " ".join(worker))):
        [note] = notes(*argv)
        assert "cuts its jobs off" in note
