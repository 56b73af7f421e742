"""`nefia service exec` on real daemons: what the command gets, and what ends it."""

import json
import os
import pty
import select
import signal
import socket
import subprocess
import termios
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from nefia.base import procfs
from nefia.base.errors import EXIT_USAGE
from nefia.guard.console import SOCKET_NAME
from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines, shop_of
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

PUSH = ("config", "push", "--yes")
SECONDS = 120
STUBBORN = 'trap "" TERM HUP; setsid sleep 1000 >/dev/null 2>&1 & echo $$ $!; exec sleep 1000'
"""It ignores its stop signal, and has a child in another session."""


@pytest.fixture
def lasting():
    """Only confinement keeps a command from writing there."""
    with TemporaryDirectory(dir="/srv") as name:
        os.chmod(name, 0o777)
        yield Path(name)


@pytest.fixture
def workdir(workdir):
    workdir.chmod(0o755)
    return workdir


def shop(machine, **keys):
    return shop_of(machine, user="nobody", directory=f"{machine.seen}/shop", **keys)


def argv(machine, script):
    return machine.argv("service", "exec", "web", "--", "sh", "-c", script)


def run(machine, script, text=""):
    return subprocess.run(
        argv(machine, script), input=text, capture_output=True, text=True, timeout=SECONDS
    )


def await_service(machine):
    at_leisure(lambda: "serving" in machine.cli("service", "logs", "web").stdout, "the shop runs")


class Console:
    """A command that goes on until something ends it."""

    def __init__(self, process):
        self.process = process
        self._pids = [*map(int, process.stdout.readline().split())]
        assert self._pids, process.stderr.read()

    @property
    def runs(self):
        return any(map(procfs.still_runs, self._pids))

    def last_words(self):
        said = self.process.communicate(timeout=SECONDS)[1]
        assert self.process.returncode != 0
        return said


@contextmanager
def console(machine, script=STUBBORN):
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(argv(machine, script), text=True, **pipes) as process:
        try:
            yield Console(process)
        finally:
            process.kill()


def test_it_runs_as_the_stopped_service_with_the_callers_streams(workdir, lasting):
    with machines(workdir, 1) as (_, [node]):
        node.write("shop.env", "TOKEN=hunter2\n", 0o600)
        node.found([shop(node, env_file=f"{node.seen}/shop.env")])
        await_service(node)
        node.ok("service", "stop", "web")

        script = f'echo "$(id -un) $PWD $TOKEN $NEFIA_ROLE $(cat)"; touch {lasting}/x; exit 42'
        done = run(node, script, "typed")
        assert done.stdout == f"nobody {node.seen}/shop hunter2 leader typed\n"
        assert "Permission denied" in done.stderr
        assert done.returncode == 42
        assert "typed" not in node.log_text


def test_exit_codes_refusals_and_a_caller_that_goes(workdir):
    with machines(workdir, 1) as (_, [node]):
        hook = {"name": "hook", "kind": "hook", "on_promote": ["true"]}
        node.found([shop(node, keys=["shop/"], before_start=["echo", "prepared"]), hook])
        await_service(node)

        assert (done := run(node, 'test -S "$NEFIA_SOCKET"')).returncode == 0
        assert done.stdout + done.stderr == ""
        assert run(node, "kill -USR1 $$").returncode == 128 + signal.SIGUSR1
        missing = node.cli("service", "exec", "web", "--", "no-such-program")
        assert (missing.returncode, "not found" in missing.stderr) == (127, True)
        assert "there are: web, hook" in node.refused("service", "exec", "shop", "--", "true")
        assert node.cli("service", "exec", "hook", "--", "true").returncode == EXIT_USAGE

        for number in (signal.SIGTERM, signal.SIGKILL):
            with console(node) as first, console(node) as second:
                first.process.send_signal(number)
                at_leisure(lambda it=first: not it.runs, "it ends with its caller")
                node.ok("service", "restart", "web")
                assert second.runs
        [web, _] = json.loads(node.ok("service", "list", "-o", "json"))["services"]
        assert web["failures"] == 0


def test_only_root_can_use_the_socket_even_if_its_mode_is_widened(workdir):
    with machines(workdir, 1) as (_, [node]):
        node.found([shop(node)])
        path = node.disk / node.node_id / SOCKET_NAME
        assert path.stat().st_mode & 0o777 == 0o600
        path.parent.chmod(0o755)
        path.chmod(0o666)
        with socket.socket(socket.AF_UNIX) as connection:
            os.seteuid(65534)
            try:
                connection.connect(str(path))
            finally:
                os.seteuid(0)
            answer = json.loads(connection.recv(4096))
        assert answer["error"]["code"] == "permission"


def test_it_has_a_terminal_of_its_own(workdir):
    with machines(workdir, 1) as (_, [node]):
        node.found([shop(node)])
        await_service(node)
        master, slave = pty.openpty()
        termios.tcsetwinsize(slave, (33, 111))
        before = termios.tcgetattr(slave)
        shown = bytearray()

        def await_text(text):
            while text.encode() not in shown:
                assert select.select([master], [], [], SECONDS)[0], shown
                shown.extend(os.read(master, 4096))

        script = (
            'echo "on $(tty) $(stty size) $TERM"; stty -echo; printf "Password: " >/dev/tty; '
            'read -r word </dev/tty; trap "echo interrupted; exit 7" INT; echo "got ${#word}"; '
            "while :; do sleep 0.1; done"
        )
        streams = {"stdin": slave, "stdout": slave, "stderr": slave}
        environment = os.environ | {"TERM": "vt220"}
        with subprocess.Popen(argv(node, script), env=environment, **streams) as process:
            await_text("Password: ")
            os.write(master, b"hunter2\r")
            await_text("got 7")
            os.write(master, b"\x03")
            await_text("interrupted")
            assert process.wait(SECONDS) == 7

        _, name, *size, kind = shown.decode().splitlines()[0].split()
        assert name.startswith("/dev/pts/")
        assert name != os.ttyname(slave)
        assert (size, kind) == (["33", "111"], "vt220")
        assert b"hunter2" not in shown
        assert termios.tcgetattr(slave) == before
        os.close(master)
        os.close(slave)


def test_a_standby_names_the_leader_and_a_switchover_or_a_freeze_ends_it(workdir):
    with machines(workdir, 3) as (cluster, (first, second, third)):
        first.found([shop(first)])
        second.join(first)
        third.join(first)
        cluster.lead_with(first)
        assert "the leader is node-1" in run(second, "true").stderr

        with console(first) as running:
            first.ok("cluster", "transfer-leader", "--to", "node-2")
            assert not running.runs
            assert "the command was ended" in running.last_words()

        at_leisure(second.runs_services, "the next leader serves")
        with console(second) as running:
            os.kill(second.pid, signal.SIGSTOP)
            try:
                at_leisure(lambda: first.runs_services() or third.runs_services(), "a failover")
                assert not running.runs
            finally:
                os.kill(second.pid, signal.SIGCONT)
            assert "no longer runs the services" in running.last_words()


def test_only_a_push_that_changes_the_service_ends_it_and_it_never_sees_the_new_files(workdir):
    with machines(workdir, 1) as (_, [node]):
        node.write("other/file", "one")
        other = {"name": "other", "kind": "command", "run": ["sleep", "1000"]}
        node.found([shop(node), other | {"files": [f"{node.seen}/other"]}])
        node.ok(*PUSH)
        node.write("next", "VERSION=2\n")
        watching = 'trap "" TERM; echo $$; while grep -q 1 version; do :; done; echo mixed >&2'

        with console(node, watching) as running:
            node.ok(*PUSH, "--file", f"{node.seen}/other/file={node.seen}/next")
            assert running.runs
            node.ok(*PUSH, "--file", f"{node.seen}/shop/version={node.seen}/next")
            said = running.last_words()
            assert "a push or a reload changes web" in said
            assert "mixed" not in said

        node.ok("service", "stop", "web")
        with console(node) as running:
            node.write("shop/version", "VERSION=3\n")
            node.cli(*PUSH)
            assert "a push or a reload changes web" in running.last_words()


def test_it_needs_the_services_data_and_ends_without_it(workdir, lasting):
    data = lasting / "data"
    data.mkdir()
    data.chmod(0o777)
    with machines(workdir, 1) as (_, [node]):
        node.found([shop(node, data=[str(data)])])
        refused = run(node, f"touch {data}/order")
        assert "was not run as web" in refused.stderr
        assert not (data / "order").exists()

        node.ok("data", "accept")
        await_service(node)
        node.ok("service", "stop", "web")
        assert run(node, f"touch {data}/order").returncode == 0
        with console(node) as running:
            data.rename(lasting / "elsewhere")
            assert str(data) in running.last_words()
            assert not running.runs
