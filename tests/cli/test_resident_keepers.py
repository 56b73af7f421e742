"""A worker's keeper runs the next command too, but only if nothing of the last one is left."""

import os
import signal

import pytest

from nefia.base.resident_keepers import ResidentKeepers
from nefia.client.reports import AttemptFailed
from tests.cli.jobs import HELD, command, task
from tests.processes import lives
from tests.waiting import until


@pytest.fixture
def keepers():
    with ResidentKeepers() as keepers:
        yield keepers


def output_of(script, keepers):
    return command(script, keepers=keepers).run(task(), HELD).whole["output"]


def next_keeper(keepers):
    return int(output_of("echo $PPID", keepers))


def test_one_keeper_serves_many_commands_and_ends_with_the_worker():
    with ResidentKeepers() as keepers:
        first = next_keeper(keepers)
        with pytest.raises(AttemptFailed):
            output_of("setsid sleep 1000 & exit 1", keepers)
        assert next_keeper(keepers) == first
    assert not lives(first)


@pytest.mark.release
def test_a_later_failure_spares_the_daemon_of_an_earlier_command(keepers):
    script = "(setsid sh -c 'echo $$; exec sleep 1000 >&- 2>&-' &) | head -1"
    daemon = int(output_of(script, keepers))
    try:
        with pytest.raises(AttemptFailed):
            output_of("sleep 1000 & exit 1", keepers)
        assert lives(daemon)
    finally:
        os.kill(daemon, signal.SIGKILL)


def test_a_signal_to_an_idle_keeper_does_not_fail_the_next_command(keepers):
    first = next_keeper(keepers)
    os.kill(first, signal.SIGTERM)
    assert next_keeper(keepers) == first


@pytest.mark.release
def test_an_idle_keeper_that_was_killed_is_replaced(keepers):
    first = next_keeper(keepers)
    os.kill(first, signal.SIGKILL)
    until(lambda: not lives(first), "the keeper is gone")
    assert next_keeper(keepers) != first


@pytest.mark.release
def test_no_command_inherits_a_descriptor_or_a_blocked_signal(keepers):
    for _ in range(2):
        assert output_of("ls /proc/$$/fd; true", keepers).split() == ["0", "1", "2"]
    asking = command("", argv=("grep", "^Sig[BI]", "/proc/self/status"), keepers=keepers)
    _, blocked, _, ignored = asking.run(task(), HELD).whole["output"].split()
    assert int(blocked, 16) == 0
    assert not int(ignored, 16) & 1 << (signal.SIGPIPE - 1)
