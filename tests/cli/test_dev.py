"""`nefia dev` with real processes: its screen and supervision, and that nothing is left behind."""

import fcntl
import json
import os
import re
import selectors
import signal
import socket
import subprocess
import sys
import termios
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from urllib.parse import urlencode

import pytest

from nefia.base.errors import InvalidArgument, InvalidConfiguration, NefiaError
from nefia.cli.dev import _nefia, main, nodes
from nefia.client.admin_client import AdminClient
from nefia.config import load
from tests.processes import lives
from tests.waiting import LIMIT_SECONDS, until

SCREEN = r"(?s).*Ctrl-C stops the cluster.*?\n"


class Dev:
    """A running `nefia dev`, whose output is read as it comes."""

    def __init__(self, *arguments: str, temporary: Path, terminal=None) -> None:
        self.seen = ""
        self.process = subprocess.Popen(
            [sys.executable, "-m", "nefia", "dev", *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=os.environ | {"TMPDIR": str(temporary)},
            stdin=terminal or subprocess.DEVNULL,
            start_new_session=True,
            preexec_fn=terminal and (lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)),
        )
        assert self.process.stdout is not None
        self._output = self.process.stdout.fileno()

    def until(self, pattern: str) -> re.Match[str]:
        """Wait for the next match in the output, and consume the output up to its end."""
        deadline = time.monotonic() + LIMIT_SECONDS
        with selectors.DefaultSelector() as selector:
            selector.register(self._output, selectors.EVENT_READ)
            while (match := re.search(pattern, self.seen)) is None:
                assert selector.select(deadline - time.monotonic()), f"{pattern}: {self.seen}"
                data = os.read(self._output, 1 << 16)
                assert data, f"{pattern}: {self.seen}"
                self.seen += data.decode()
        self.seen = self.seen[match.end() :]
        return match

    def ready(self) -> dict[str, int]:
        """Wait for the screen, and return the daemons' pids by node id."""
        screen = self.until(SCREEN)[0]
        return {name: int(pid) for name, pid in re.findall(r"(node-\d)  \S+  pid (\d+)", screen)}

    def end(self, number: int) -> int:
        self.process.send_signal(number)
        return self.process.wait(LIMIT_SECONDS)


Start = Callable[..., Dev]


@pytest.fixture
def temporary(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("t")


@pytest.fixture
def start(temporary: Path) -> Iterator[Start]:
    running: list[Dev] = []

    def begin(*arguments: str, **options) -> Dev:
        running.append(Dev(*arguments, temporary=temporary, **options))
        return running[-1]

    yield begin
    for dev in running:
        dev.process.kill()
        dev.process.wait()
        assert dev.process.stdout is not None
        dev.process.stdout.close()


def get(url):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as response:
        return response.read().decode()


@pytest.mark.end_to_end
def test_the_web_service_follows_the_leader(start: Start, temporary: Path) -> None:
    dev = start()
    screen = dev.until(SCREEN)[0]
    web, page = re.findall(r"http://\S+", screen)
    kill, *commands, switchover = re.findall(r"(?m)^  (kill .*|.* --state-dir .*)", screen)
    leader = re.search(r"(node-\d) .* leader\n", screen)[1]
    assert get(web) == f"Hello from {leader}\n"

    subprocess.run(kill, shell=True, check=True)
    # On a busy machine, the election can be reported before the death.
    died = rf"{leader}(?: \(leader\))? died \(SIGKILL\); restarting it in 1 s\n"
    elected = r"(node-\d) is the leader(?: after \S+ s)? \(term \d+, pid \d+\)\n"
    moved = rf"moved from {leader} to (node-\d); it was down for \d+\.\d{{3}} s\n"
    rejoined = rf"{leader} has rejoined as Follower \(pid \d+\)\n"
    new, serving = dev.until(rf"(?s)(?=.*{died})(?=.*{elected})(?=.*{moved}).*{rejoined}").groups()
    assert serving == new != leader
    assert get(web) == f"Hello from {new}\n"
    assert "<html" in get(page)

    # The commands run as they would be pasted, in the order of the screen.
    assert len(commands) == 4
    for command in commands:
        done = subprocess.run(command, shell=True, capture_output=True, text=True)
        assert done.returncode == 0, (command, done.stderr)
        if command.endswith("cluster members"):
            assert done.stdout.count("Follower") == 2
    with AdminClient(dev_state(temporary) / leader / "admin.sock") as client:
        assert client.call("status")["leader_id"] == new
    subprocess.run(switchover, shell=True, check=True)
    dev.until(rf"(?s)(?=.*is the leader \(term).*the web service moved from {new} to")

    assert dev.end(signal.SIGINT) == 0
    assert list(temporary.iterdir()) == []
    with pytest.raises(OSError, match="refused"):
        get(web)


@pytest.mark.end_to_end
def test_json_is_an_object_a_line(start: Start) -> None:
    dev = start("--nodes", "1", "-o", "json")

    def event() -> dict:
        return json.loads(dev.until(r".*\n")[0])

    started = event()
    [node] = started["nodes"]
    assert get(started["web_url"]) == "Hello from node-1\n"
    assert "<html" in get(node["page_url"])
    with AdminClient(Path(node["state_dir"]) / "admin.sock") as client:
        assert client.call("status")["leader_addr"] == node["address"]
    os.kill(node["pid"], signal.SIGKILL)
    later = {each["event"]: each["node_id"] for each in (event() for _ in range(4))}
    assert later == dict.fromkeys(("died", "leader", "web_service", "rejoined"), "node-1")
    assert dev.end(signal.SIGINT) == 0
    assert event()["event"] == "stopping"


@pytest.mark.end_to_end
def test_enter_kills_the_leader(start: Start) -> None:
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal) as stdin:
        dev = start("--nodes", "1", terminal=stdin)
        assert "press Enter" in dev.until(SCREEN)[0]
        keys.write(b"\n")
        dev.until(r"node-1 \(leader\) died \(SIGKILL\)")
        elected = r"node-1 is the leader after \d+\.\d{3} s"
        dev.until(rf"(?s)(?=.*{elected}).*the web service restarted on node-1; it was down for")
        assert dev.end(signal.SIGINT) == 0


COUNTER = """
import os, time, nefia
print("has", os.environ["DB_PASSWORD"], "in", os.getcwd(), "for", os.environ.get("NEFIA_SOCKET"))
nefia.Client().push("a task")
kv = nefia.Client().kv
cursor = kv.get("cursor", default="0")
while True:
    print("row", int(cursor.value) + 1)
    cursor = kv.put("cursor", str(int(cursor.value) + 1), if_version=cursor.version)
    time.sleep(0.02)
"""


@pytest.mark.end_to_end
def test_a_program_goes_on_after_a_failover(start: Start, temporary, tmp_path, monkeypatch) -> None:
    (tmp_path / "counter.py").write_text(COUNTER)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DB_PASSWORD", "swordfish")
    monkeypatch.setenv("NEFIA_SOCKET", "/of/another/daemon.sock")
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal) as stdin:
        dev = start("--", sys.executable, "counter.py", terminal=stdin)
        [kv_list] = re.findall(r"(?m)^  (.* kv list).*", dev.until(SCREEN)[0])
        first = dev.until(rf"(node-\d) \| has swordfish in {tmp_path} for None\n")[1]
        dev.until(rf"{first} \| row 3\n")
        keys.write(b"\n")
        seen = dev.until(rf"(?s).*?(?!{first})node-\d \| row \d+\n")[0]

        rows = [3, *map(int, re.findall(r"\| row (\d+)\n", seen))]
        assert all(later - earlier in (0, 1) for earlier, later in pairwise(rows))
        assert "cursor" in subprocess.check_output(kv_list, shell=True, text=True)
        files = [path for path in dev_state(temporary).rglob("*") if not path.is_symlink()]
        stored = [
            path.name for path in files if path.is_file() and b"swordfish" in path.read_bytes()
        ]
        assert set(stored) == {"daemon.log"}, "only what the program has printed"
        assert dev.end(signal.SIGINT) == 0
    assert list(temporary.iterdir()) == []


@pytest.mark.end_to_end
def test_a_program_that_ends_is_explained_and_a_kept_cluster_takes_another(start, tmp_path) -> None:
    kept = "--nodes", "1", "--directory", str(tmp_path / "kept")
    for word in ("first", "second"):
        dev = start(*kept, "sh", "-c", f"echo {word} -o json; exit 3")
        dev.until(SCREEN)
        assert dev.until(r"node-1 \| (.*)\n")[1] == f"{word} -o json"
        dev.until(r"the program has failed on node-1: .* 3.*\n.*is started again")
        assert dev.end(signal.SIGINT) == 0
    with pytest.raises(InvalidArgument, match="made to run your program"):
        main(1, kept[-1])


@pytest.mark.parametrize(
    ("word", "said"),
    [("no-such-program", "is not found"), ("a.py", "is not a program in the PATH")],
)
def test_a_command_that_cannot_be_run(tmp_path, monkeypatch, word, said) -> None:
    (tmp_path / "a.py").touch()
    monkeypatch.chdir(tmp_path)
    with pytest.raises(InvalidArgument, match=said):
        main(1, None, command=[word])


def dev_state(temporary: Path) -> Path:
    [root] = temporary.glob("nefia-dev-*")
    return root


@pytest.mark.end_to_end
def test_a_kept_cluster_is_started_again(start: Start, tmp_path: Path) -> None:
    first = start("--nodes", "1", "--directory", str(tmp_path))
    [pid] = first.ready().values()
    with AdminClient(tmp_path / "node-1" / "admin.sock") as client:
        before = client.call("status")
    second = start("--directory", str(tmp_path))
    second.until(rf"data_in_use: {tmp_path} is in use by process {first.process.pid}")
    assert second.process.wait(LIMIT_SECONDS) == 5
    assert first.end(signal.SIGTERM) == 0
    until(lambda: not lives(pid), "its daemon is gone")

    # Two more nodes join the existing cluster.
    third = start("--nodes", "3", "--directory", str(tmp_path))
    assert set(third.ready()) == {"node-1", "node-2", "node-3"}
    with AdminClient(tmp_path / "node-1" / "admin.sock") as client:
        after = client.call("status")
        members = client.call("members")["members"]
    assert after["cluster_id"] == before["cluster_id"]
    assert after["term"] > before["term"]
    assert [member["voter"] for member in members] == [True] * 3
    assert third.end(signal.SIGHUP) == 0


@pytest.mark.end_to_end
def test_nothing_outlives_a_dev_that_is_killed(start: Start) -> None:
    dev = start("--nodes", "2")
    pids = list(dev.ready().values())
    assert len(pids) == 2
    os.kill(pids[1], signal.SIGSTOP)  # Not even a frozen daemon survives.
    dev.end(signal.SIGKILL)
    until(lambda: not any(map(lives, pids)), "the daemons are gone")


@pytest.mark.end_to_end
def test_a_frozen_daemon_is_ended_too(start: Start) -> None:
    dev = start("--nodes", "1")
    [pid] = dev.ready().values()
    os.kill(pid, signal.SIGSTOP)
    assert dev.end(signal.SIGINT) == 0
    assert not lives(pid)


@pytest.mark.end_to_end
def test_a_port_that_is_taken_is_reported_at_once(start: Start, tmp_path: Path) -> None:
    [daemon] = nodes.lay_out(tmp_path, 1)
    host, _, port = daemon.address.rpartition(":")
    with socket.create_server((host, int(port))):
        dev = start("--nodes", "1", "--directory", str(tmp_path))
        dev.until(r"address_unavailable: .*in use")
        assert dev.process.wait(LIMIT_SECONDS) == 1


@pytest.mark.realtime
def test_a_daemon_that_cannot_start_is_shown_with_its_log(start: Start, tmp_path: Path) -> None:
    _, second = nodes.lay_out(tmp_path, 2)
    (second.directory / "admin.sock").mkdir()
    dev = start("--nodes", "2", "--directory", str(tmp_path))
    dev.until(r"(?s)no_daemon: the daemon of node-2 failed to start \(exit code .*admin.sock")
    assert dev.process.wait(LIMIT_SECONDS) == 8


def test_written_configurations_are_right_and_read_again(tmp_path: Path) -> None:
    first = nodes.lay_out(tmp_path, 3)
    assert [daemon.id for daemon in first] == ["node-1", "node-2", "node-3"]
    assert len({daemon.address for daemon in first}) == 3
    ephemeral = int(nodes.EPHEMERAL_PORTS.read_text().split()[0])
    for daemon in first:
        path = daemon.directory / "nefia.yaml"
        config = load(path, state_dir=None, environ={}, is_root=False)
        assert config.state_dir == daemon.directory
        assert config.cluster.node_id == daemon.id
        assert config.cluster.advertise_addr == config.cluster.bind_addr == daemon.address
        assert {peer.address for peer in config.cluster.peers} == {d.address for d in first}
        assert 1024 <= int(daemon.address.rpartition(":")[2]) < ephemeral
    again = nodes.lay_out(tmp_path, 1)
    assert [daemon.address for daemon in again] == [daemon.address for daemon in first]


def test_new_nodes_have_the_services_of_the_existing_ones(tmp_path: Path) -> None:
    [first] = nodes.lay_out(tmp_path, 1)
    assert first.web_port
    assert nodes.lay_out(tmp_path, 2)[1].web_port == first.web_port
    for path in tmp_path.glob("*/nefia.yaml"):  # Version 0.1.0 wrote neither http nor services.
        path.write_text(path.read_text().partition("http:")[0])
    assert [node.web_port for node in nodes.lay_out(tmp_path, 3)] == [None] * 3
    assert "services" not in (tmp_path / "node-3" / "nefia.yaml").read_text()


@pytest.mark.parametrize(
    ("has_program", "said"), [(True, "to run your program"), (False, "without a program of yours")]
)
def test_a_kept_cluster_stays_with_or_without_a_program(tmp_path, monkeypatch, has_program, said):
    monkeypatch.setattr(nodes, "why_not_root_only", lambda path: "")
    nodes.lay_out(tmp_path, 1, has_program=has_program)
    with pytest.raises(InvalidArgument, match=f"was made {said}"):
        nodes.lay_out(tmp_path, 1, has_program=not has_program)
    assert len(nodes.lay_out(tmp_path, 2, has_program=has_program)) == 2


def test_root_runs_no_python_that_others_can_change(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(nodes, "why_not_root_only", lambda path: "it belongs to another user")
    [node] = nodes.lay_out(tmp_path, 1)
    assert node.web_port is None
    assert "The web service is left out" in capsys.readouterr().err


def test_a_directory_of_something_else_is_refused(tmp_path: Path) -> None:
    (tmp_path / "node-1").mkdir()
    (tmp_path / "node-1" / "nefia.yaml").write_text("")
    with pytest.raises(InvalidConfiguration, match="was not written by nefia dev"):
        nodes.lay_out(tmp_path, 1)


@pytest.mark.parametrize("nodes", [0, 10])
def test_the_number_of_nodes_is_bounded(nodes: int) -> None:
    with pytest.raises(InvalidArgument, match=f"1 to 9, not {nodes}"):
        main(nodes, None)


def test_an_unusable_directory(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(NefiaError, match="cannot be used: Not a directory"):
        main(1, str(tmp_path / "file" / "below"))


def test_a_link_on_the_path_keeps_the_commands_short(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "nefia").symlink_to(Path(sys.executable).with_name("nefia"))
    monkeypatch.setenv("PATH", str(tmp_path))
    assert _nefia() == "nefia"


@pytest.mark.end_to_end
def test_the_portal_runs_without_privileges_and_comes_back(start: Start) -> None:
    dev = start("--portal", "--nodes", "1")
    screen = dev.until(SCREEN)[0]
    assert "no tunnel runs" in screen
    assert "the tunnel, nefia-demo, as stopped" in screen
    link, root = (
        re.search(r"http://\S+/login/\w+", screen)[0],
        re.search(r"logs: +(\S+)", screen)[1],
    )
    assert "<form" in get(link)
    [pid] = portals_below(root)
    status = dict(
        line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines()
    )
    assert "0" not in status["Uid"].split() + status["Gid"].split()
    assert (int(status["CapPrm"], 16), int(status["NoNewPrivs"])) == (0, 1)
    os.kill(pid, signal.SIGKILL)
    until(lambda: portals_below(root) not in ([], [pid]), "its restart")
    assert dev.end(signal.SIGINT) == 0
    until(lambda: not portals_below(root), "its end")


@pytest.mark.end_to_end
def test_the_portal_shows_a_failover_and_no_outage(start: Start) -> None:
    dev = start("--portal")
    screen = dev.until(SCREEN)[0]
    link = re.search(r"(http://\S+)/login/\w+", screen)
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    form = browser.open(link[0]).read().decode()
    fields = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', form))
    browser.open(urllib.request.Request(link[0], urlencode(fields).encode(), {"Origin": link[1]}))

    def machines() -> str:
        with suppress(OSError), browser.open(f"{link[1]}/machines") as answer:
            return answer.read().decode()
        return ""

    until(lambda: 'class="notice good" id="survives"' in machines(), "a green page")
    assert 'id="demo"' in machines()
    assert "notice bad" not in machines()
    with browser.open(link[1]) as devices:
        assert "notice bad" not in devices.read().decode()

    os.kill(int(re.search(r"kill -9 (\d+)", screen)[1]), signal.SIGKILL)

    until(lambda: re.search(r"Last failovers</h2>\s*<p>", machines()), "the failover's entry")
    assert 'id="down"' not in machines()


def portals_below(root: str) -> list[int]:
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if b"\0nefia.portal\0" in (words := file.read_bytes()) and root.encode() in words:
                found.append(int(file.parent.name))
    return found
