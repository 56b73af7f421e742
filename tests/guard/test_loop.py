"""A real guard with real processes, which end on time however they behave."""

import math
import os
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from nefia.base.program_output import MAX_OUTPUT_BYTES
from nefia.config.schema.services import HookConfig, WireguardConfig
from nefia.guard.effects import Spawn
from nefia.guard.ipc import (
    SOCKET_NAME,
    Answered,
    Ask,
    Configure,
    Ending,
    Failed,
    GuardHello,
    LeaseHeld,
    Over,
)
from nefia.guard.kinds.factory import to_section
from nefia.guard.processes import EXIT_TOO_LATE, Children
from nefia.linux.syscalls import boottime
from tests.guard import guard_driver
from tests.guard.guard_driver import GuardProcess, guard, hook, shell
from tests.guard.hidden_processes import NO_CGROUPS, NO_WATCHDOG, detaching, without
from tests.processes import lives, obeys_a_stop, pid_in
from tests.waiting import until

pytestmark = pytest.mark.realtime


@pytest.fixture(params=["cgroups", "proc"])
def either_way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test with cgroups, if they are available, and again with the search through
    /proc.
    """
    if request.param == "proc":
        without(monkeypatch, NO_CGROUPS)


@pytest.fixture
def running(tmp_path: Path) -> Iterator[GuardProcess]:
    """A guard in a long tenure."""
    with guard(tmp_path) as process:
        assert process.begin() == ""
        yield process


@pytest.fixture
def alone(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> GuardProcess:
    """The same without a watchdog, which would make up for other mechanisms."""
    without(monkeypatch, NO_WATCHDOG)
    return request.getfixturevalue("running")


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("how", ["marked", "unmarked"])
def test_a_detached_process_ends_with_the_tenure(
    running: GuardProcess, tmp_path: Path, how: str
) -> None:
    assert running.start(shell(detaching(tmp_path / "pid", how))) == ""
    pid = pid_in(tmp_path / "pid")
    assert lives(pid)
    running.end()
    assert not lives(pid)


@pytest.mark.usefixtures("either_way")
def test_a_detached_process_ends_with_its_service_and_other_services_stay(
    running: GuardProcess, tmp_path: Path
) -> None:
    one, other = tmp_path / "one", tmp_path / "other"
    assert running.start(shell(detaching(one), name="one")) == ""
    assert running.start(shell(detaching(other), name="other")) == ""
    ours = [pid_in(one), pid_in(tmp_path / "one.main")]
    theirs = [pid_in(other), pid_in(tmp_path / "other.main")]
    assert running.stop("one") == ""
    assert not any(lives(pid) for pid in ours)
    assert all(lives(pid) for pid in theirs)


@pytest.mark.parametrize(
    ("exec_seconds", "waited_seconds", "is_left"),
    [(0.3, 60, False), (60, 0.3, True), (60, 0, True)],
)
def test_a_stop_waits_for_a_detached_process_to_finish_its_exec(
    tmp_path, monkeypatch, exec_seconds, waited_seconds, is_left
):
    """A real exec hides the environment too briefly to be met on purpose."""
    slow_exec = (
        "import functools, time; from nefia.guard import lifecycle; "
        "real = processes.mark_of; first_look = functools.cache(lambda pid: time.monotonic()); "
        "processes.mark_of = lambda pid: "
        f"real(pid) if time.monotonic() > first_look(pid) + {exec_seconds} else ''"
    )
    without(monkeypatch, f"{NO_CGROUPS}; {slow_exec}; lifecycle.EXEC_SECONDS = {waited_seconds}")
    with guard(tmp_path) as running:
        assert running.begin() == ""
        assert running.start(shell(detaching(tmp_path / "pid"), name="one")) == ""
        pid = pid_in(tmp_path / "pid")
        pid_in(tmp_path / "pid.main")
        assert running.stop("one") == ""
        assert lives(pid) == is_left


def test_a_process_that_outlives_the_main_process_ends_with_its_failure(
    running: GuardProcess, tmp_path: Path
) -> None:
    script = f"sh -c 'echo $$ > {tmp_path}/pid; exec sleep 1000' & sleep 0.2; exit 3"
    running.begin_start(shell(script))
    failed = running.receive(Failed)
    assert (failed.name, failed.detail) == ("app", "exit code 3")
    assert running.stop("app") == ""
    assert not lives(pid_in(tmp_path / "pid"))


def test_a_signal_without_a_name_ends_one_service_alone(running: GuardProcess) -> None:
    running.begin_start(shell("sleep 0.2; kill -40 $$"))
    assert running.receive(Failed).detail == "killed by signal 40"


def test_the_end_of_one_service_closes_no_pipe_of_another(
    running: GuardProcess, tmp_path: Path
) -> None:
    """Later services reuse the descriptor numbers of the first."""
    assert running.start(shell("exec sleep 1000", name="first")) == ""
    script = f"until [ -e {tmp_path}/go ]; do sleep 0.05; done; echo heard; exit 3"
    for name in "abc":
        assert running.start(shell(script, name=name)) == ""
    assert running.stop("first") == ""
    (tmp_path / "go").touch()
    assert [running.receive(Failed).detail for _ in "abc"] == ["exit code 3: heard"] * 3


@pytest.mark.usefixtures("either_way")
def test_a_process_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    with guard(tmp_path) as process:
        assert process.begin(lease=0.3) == ""
        script = f"trap '' TERM; echo $$ > {tmp_path}/pid; while :; do sleep 0.01; done"
        assert process.start(shell(script)) == ""
        pid = pid_in(tmp_path / "pid")
        ending = process.receive(Ending)
        assert ending.reason == "the lease has ended"
        process.receive(Over)
        assert not lives(pid)


def test_a_frozen_daemon_renews_nothing(running: GuardProcess, tmp_path: Path) -> None:
    """The daemon sends nothing, but its connection stays open."""
    running.end()
    assert running.begin(2, lease=0.3) == ""
    assert running.start(shell(f"echo $$ > {tmp_path}/pid; exec sleep 1000")) == ""
    pid = pid_in(tmp_path / "pid")
    running.renew(0.5)
    held = running.receive(LeaseHeld)
    until(lambda: not lives(pid), "the end of the service")
    assert boottime() >= held.lease_end
    running.receive(Over)


def test_a_daemon_that_stops_in_the_middle_of_a_start_starts_nothing_more(tmp_path: Path) -> None:
    with guard(tmp_path) as process:
        assert process.begin(lease=2.0) == ""
        config = hook(f"echo $$ > {tmp_path}/pid; exec sleep 1000", f"touch {tmp_path}/demoted")
        seq = process.begin_start(config)
        answer = process.receive(Answered)
        assert answer.seq == seq
        assert "the lease has ended" in answer.error
        process.receive(Over)
        assert (tmp_path / "demoted").exists()
        assert not lives(pid_in(tmp_path / "pid"))


def test_a_daemon_that_has_gone_takes_its_services_along(
    running: GuardProcess, tmp_path: Path
) -> None:
    assert running.start(shell(detaching(tmp_path / "pid"))) == ""
    pids = [pid_in(tmp_path / "pid"), pid_in(tmp_path / "pid.main")]
    running.connection.close()
    assert running.wait() == 0
    assert not any(lives(pid) for pid in pids)


def test_a_daemon_that_has_gone_before_its_guard_was_there_leaves_none(tmp_path: Path) -> None:
    process = GuardProcess(tmp_path)
    process.connection.close()
    assert process.wait() == 0


def test_a_malformed_message_closes_the_connection(running: GuardProcess, tmp_path: Path) -> None:
    assert running.start(shell(f"echo $$ > {tmp_path}/pid; exec sleep 1000")) == ""
    pid = pid_in(tmp_path / "pid")
    running.connection.send(b'{"is": "renew", "lease_end": "tomorrow"}')
    assert running.wait() == 0
    assert not lives(pid)


def test_the_next_guard_waits_for_the_one_that_still_cleans_up(tmp_path: Path) -> None:
    first = GuardProcess(tmp_path)
    first.welcome()
    assert first.begin() == ""
    slow = f"until [ -e {tmp_path}/go ]; do sleep 0.01; done; touch {tmp_path}/demoted"
    assert first.start(hook("true", slow)) == ""
    first.connection.close()
    second = GuardProcess(tmp_path)
    try:
        until(lambda: "another guard of this dir" in second.log.read_text(), "that it waits")
        (tmp_path / "go").touch()
        second.welcome()
        assert (tmp_path / "demoted").exists()
        assert first.wait() == 0
        assert second.begin(2) == ""
    finally:
        first.kill()
        second.kill()


def left_by_a_killed_guard(state_dir: Path) -> tuple[int, int]:
    """Return the pids of a service's detached process and of its main process."""
    with guard(state_dir) as process:
        assert process.begin() == ""
        assert process.start(shell(detaching(state_dir / "pid"))) == ""
        pids = pid_in(state_dir / "pid"), pid_in(state_dir / "pid.main")
        process.kill()
    return pids


@pytest.mark.parametrize("lacks", ["pass", NO_CGROUPS], ids=["cgroups", "proc"])
def test_leftovers_of_a_killed_guard_are_gone_before_the_next_one_is_ready(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lacks: str
) -> None:
    without(monkeypatch, f"{NO_WATCHDOG}; {lacks}")
    orphan, child = left_by_a_killed_guard(tmp_path)
    until(lambda: not lives(child), "the end of the killed guard's child")
    assert lives(orphan)
    with guard(tmp_path):
        assert not lives(orphan)


@pytest.mark.parametrize("kind", ["command", "hook"])
def test_a_killed_guard_takes_the_groups_of_its_commands_along(
    alone: GuardProcess, tmp_path: Path, kind: str
) -> None:
    """No search could find a worker that overwrites its environment with its title, as nginx's
    do.
    """
    script = f"env -i sh -c 'echo $$ > {tmp_path}/pid; exec sleep 100' &"
    assert alone.start(hook(script) if kind == "hook" else shell(f"{script} wait")) == ""
    worker = pid_in(tmp_path / "pid")
    assert alone.start(hook("true", name="other")) == alone.stop("other") == ""
    assert lives(worker)
    alone.kill()
    until(lambda: not lives(worker), "the end of the worker")


def test_its_session_comes_before_those_of_its_services(running: GuardProcess) -> None:
    session = Path(f"/proc/{running.process.pid}/autogroup")
    if not session.exists() or os.getpriority(os.PRIO_PROCESS, running.process.pid) != -20:
        pytest.skip("needs CONFIG_SCHED_AUTOGROUP and CAP_SYS_NICE")
    assert running.start(hook("grep 'nice 0' /proc/self/autogroup")) == ""
    assert "nice -20" in session.read_text()


def test_guards_of_other_directories_leave_each_other_alone(tmp_path: Path) -> None:
    here, there = tmp_path / "here", tmp_path / "there"
    for path in (here, there):
        path.mkdir()
    with guard(here) as one:
        assert one.begin() == ""
        assert one.start(shell(detaching(here / "pid"))) == ""
        pid = pid_in(here / "pid")
        with guard(there) as other:
            assert other.begin() == ""
        assert lives(pid)


def test_on_sigterm_it_stops_its_services_first(tmp_path: Path) -> None:
    with guard(tmp_path) as process:
        assert process.begin() == ""
        assert process.start(shell(f"echo $$ > {tmp_path}/pid; exec sleep 1000")) == ""
        pid = pid_in(tmp_path / "pid")
        for number in (signal.SIGHUP, signal.SIGINT):
            process.process.send_signal(number)
        assert process.start(shell("exec sleep 1000", name="another")) == ""
        process.process.terminate()
        assert process.receive(Ending).leaving
        assert process.wait() == 0
        assert not lives(pid)


BESIDE_AN_EXIT = """
import sys
from nefia.guard import __main__ as launch

looks = iter([[4711], [4711]])
launch.exiting = lambda: next(looks, [])
sys.exit(launch.main(sys.argv[1:]))
"""


def test_a_stranger_that_exits_is_no_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guard_driver, "PROGRAM", ("-c", BESIDE_AN_EXIT))
    with guard(tmp_path) as process:
        until(lambda: "guard_ready" in process.log.read_text(), "that it is ready")
        assert "guard_waits" not in process.log.read_text()


BREAKING = """
import sys
from nefia.guard import __main__ as launch
from nefia.guard.state_machine import TenureMachine

def wrong(self):
    raise RuntimeError("nobody has thought of this")

TenureMachine.running = property(wrong)
sys.exit(launch.main(sys.argv[1:]))
"""


def test_an_unexpected_exception_ends_the_services_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guard_driver, "PROGRAM", ("-c", BREAKING))
    with guard(tmp_path) as process:
        assert process.begin() == ""
        assert process.start(shell(detaching(tmp_path / "pid"))) == ""
        pids = [pid_in(tmp_path / "pid"), pid_in(tmp_path / "pid.main")]
        process.send(Ask())
        assert process.wait() == 1
        until(lambda: not any(lives(pid) for pid in pids), "the end of its services")
        assert "nobody has thought of this" in process.log.read_text()


def test_the_error_has_the_end_of_a_commands_output(running: GuardProcess) -> None:
    error = running.start(hook("yes nefia | head -c 1000000; echo it is wrong >&2; exit 4"))
    assert "exit code 4" in error
    assert error.endswith("it is wrong")
    assert len(error) < MAX_OUTPUT_BYTES + 200


def test_a_command_that_cannot_be_run_says_so(running: GuardProcess) -> None:
    error = running.start(HookConfig(name="hook", on_promote=("/nowhere/at/all",)))
    assert "cannot run /nowhere/at/all" in error
    assert "No such file" in error


def test_a_hung_disk_blocks_only_the_service_that_needs_it(
    running: GuardProcess, tmp_path: Path
) -> None:
    """Opening the tunnel's file blocks forever, for wg-quick too."""
    assert running.start(shell(f"echo $$ > {tmp_path}/pid; exec sleep 1000")) == ""
    pid = pid_in(tmp_path / "pid")
    path = tmp_path / "nefia-none.conf"
    os.mkfifo(path)
    tunnel = WireguardConfig(name="tunnel", config=path)
    running.send(Configure(running.next_seq(), [to_section(tunnel)]))
    running.begin_start(tunnel)
    began = boottime()
    running.end()
    assert not lives(pid)
    assert boottime() - began < tunnel.start_timeout / 2


def test_a_start_that_takes_too_long_has_failed(running: GuardProcess, tmp_path: Path) -> None:
    script = f"echo $$ > {tmp_path}/pid; exec sleep 1000"
    config = HookConfig(name="app", on_promote=("sh", "-c", script), start_timeout=0.5)
    assert "not ready within 0.5 s" in running.start(config)
    assert running.stop("app") == ""
    assert not lives(pid_in(tmp_path / "pid"))


def test_a_planned_stop_has_its_time(running: GuardProcess, tmp_path: Path) -> None:
    trap = f"trap 'sleep 0.5; touch {tmp_path}/orderly; exit' TERM; echo $$ > {tmp_path}/pid"
    assert running.start(shell(f"{trap}; while :; do sleep 0.01; done")) == ""
    pid_in(tmp_path / "pid")
    assert running.stop("app") == ""
    assert (tmp_path / "orderly").exists()


def test_a_planned_stop_has_no_more_than_its_time(running: GuardProcess, tmp_path: Path) -> None:
    script = f"trap '' TERM; echo $$ > {tmp_path}/pid; while :; do sleep 0.01; done"
    assert running.start(shell(script, stop_timeout=0.3)) == ""
    pid = pid_in(tmp_path / "pid")
    assert running.stop("app") == ""
    assert not lives(pid)


def test_commands_get_their_role_in_the_environment(running: GuardProcess, tmp_path: Path) -> None:
    say = 'echo "$NEFIA_ROLE $NEFIA_TERM $NEFIA_REASON" >'
    assert running.start(hook(f"{say} {tmp_path}/up", f"{say} {tmp_path}/down")) == ""
    assert (tmp_path / "up").read_text() == "leader 1 it was elected\n"
    assert running.stop("hook") == ""
    assert (tmp_path / "down").read_text() == "follower 1 planned\n"


def test_a_lease_of_the_past_begins_nothing(tmp_path: Path) -> None:
    with guard(tmp_path) as process:
        assert "its lease ends -" in process.begin(lease=-0.01)
        assert process.start(shell("sleep 1000")) == "there is no lease"


# It forks in pytest's process, in which earlier tests may have left Trio's idle threads.
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_nothing_is_executed_after_its_time(tmp_path: Path) -> None:
    """That holds however long the delay between the decision and the exec is."""
    children = Children("test:test")
    for not_after, code in ((boottime(), EXIT_TOO_LATE), (math.inf, 0)):
        child = children.begin(
            Spawn(
                run=1,
                number=1,
                service="app",
                argv=("touch", str(tmp_path / "ran")),
                environment={},
                not_after=not_after,
            )
        )
        _, status = os.waitpid(child.pid, 0)
        assert os.waitstatus_to_exitcode(status) == code
        assert (tmp_path / "ran").exists() == (code == 0)
        os.close(child.output)
        os.close(child.execed)


class TestListeningGuard:
    def test_it_takes_one_daemon_after_the_other(self, tmp_path: Path) -> None:
        path = tmp_path / SOCKET_NAME
        path.write_text("what a dead guard has left")
        with guard(tmp_path, listens=True) as process:
            assert stat.S_IMODE(path.stat().st_mode) == 0o600
            assert process.begin() == ""
            assert process.start(shell(f"echo $$ > {tmp_path}/pid; exec sleep 1000")) == ""
            pid = pid_in(tmp_path / "pid")
            first = process.connection
            process.connect()
            assert process.receive(GuardHello).refused == "another daemon has this guard"
            process.connection.close()
            first.close()
            process.connect()
            process.welcome()  # This waits for the end of the first daemon's tenure.
            assert not lives(pid)
            assert process.begin(1) == "", "of another cluster, if its data directory was emptied"
            process.end()
            assert "has begun since" in process.begin(1)
            assert process.begin(2) == ""

    def test_a_daemon_that_comes_while_services_end_is_told_when_they_have(
        self, tmp_path: Path
    ) -> None:
        with guard(tmp_path, listens=True) as process:
            assert process.begin() == ""
            assert process.start(hook("true", f"sleep 0.5; touch {tmp_path}/demoted")) == ""
            process.connection.close()
            process.connect()
            process.welcome()
            assert (tmp_path / "demoted").exists()


def test_a_slow_census_does_not_keep_it_from_reaping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With hundreds of zombies, each census is due when the last ends, and finds them again."""
    slow = "print('CENSUS', file=sys.stderr) or launch.time.sleep(0.11) or census(self)"
    census = "processes.Children.census"
    without(monkeypatch, f"census = {census}; {census} = lambda self: {slow}")
    with guard(tmp_path) as process:
        assert process.begin() == process.start(shell("exec sleep 100")) == ""
        process.end()
    assert process.log.read_text().count("CENSUS") < 20


class TestTheseTestsNotice:
    """Removes each mechanism, to show that its test can fail."""

    def test_that_orphans_become_the_guards(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        without(monkeypatch, f"{NO_CGROUPS}; launch.become_subreaper = lambda: None")
        with guard(tmp_path) as process:
            assert process.begin() == ""
            assert process.start(shell(detaching(tmp_path / "pid", "unmarked"))) == ""
            pid = pid_in(tmp_path / "pid")
            pid_in(tmp_path / "pid.main")  # Only now is it certain to be an orphan.
            process.end()
            assert lives(pid)
            os.kill(pid, signal.SIGKILL)

    def test_that_leftovers_of_a_killed_guard_are_searched_for(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        without(monkeypatch, f"{NO_CGROUPS}; processes.marked = lambda mark, **_: []")
        orphan, _ = left_by_a_killed_guard(tmp_path)
        with guard(tmp_path):
            assert lives(orphan)
        os.kill(orphan, signal.SIGKILL)

    def test_that_children_die_with_a_killed_guard(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        unarmed = "processes.die_with = processes.GroupDeathSignal.arm = lambda *_: None"
        without(monkeypatch, f"{NO_WATCHDOG}; {unarmed}")
        orphan, child = left_by_a_killed_guard(tmp_path)
        assert obeys_a_stop(child)
        for pid in (orphan, child):
            os.kill(pid, signal.SIGKILL)

    def test_that_guards_wait_for_each_other(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        without(monkeypatch, "launch.fcntl.flock = lambda *_: None")
        with guard(tmp_path) as first:
            assert first.begin() == ""
            with guard(tmp_path) as second:
                assert second.begin() == ""


def test_its_imports_are_few() -> None:
    program = "import sys, nefia.guard.__main__; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    loaded = set(done.stdout.split())
    # A later import would have to wait for the disk.
    assert loaded >= {
        "nefia.guard.loop",
        "nefia.guard.kinds.wireguard",
        "nefia.guard.kinds.virtual_ip.service",
    }
    assert loaded & {"trio", "structlog", "cattrs", "ruamel.yaml", "OpenSSL"} == set()


def test_without_its_options_it_says_how_it_is_used() -> None:
    command = [sys.executable, "-m", "nefia.guard"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 2
    assert "--state-dir" in done.stderr
    assert "Traceback" not in done.stderr
