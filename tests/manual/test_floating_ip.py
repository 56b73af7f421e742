"""The manual's program for a cloud's floating IP, against a cloud whose API fails."""

import re
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.lab.hosts import Host, needs_hosts
from tests.manual import fake_cloud
from tests.manual.machines import parse
from tests.manual.pages import blocks, program
from tests.waiting import SLOWDOWN, until

pytestmark = [pytest.mark.netns, needs_hosts]

PAGE = "docs/guides/cloud-and-bgp.md"
[SERVICE] = parse(next(each for each in blocks(PAGE) if each.kind == "yaml").text)["services"]
HERE, ELSEWHERE = "1", "99"
API, ASSIGN, METADATA = "/v1", f"{fake_cloud.ADDRESS}/actions", fake_cloud.INSTANCE_ID
FAULTS = [
    *(f"{API} {fault}" for fault in ("429", "503", *fake_cloud.BROKEN)),
    *(f"{METADATA} {fault}" for fault in ("404", "503", "html", "hang")),
]


class Server:
    """A host without a network, whose cloud is on its own loopback address."""

    def __init__(self, host, directory):
        self.host = host
        self.holder, self.fault, self.failed, self._token, self._script = (
            directory / name for name in ("holder", "fault", "failed", "token", "floating_ip.py")
        )
        self._token.write_text(fake_cloud.TOKEN)
        host.keep(sys.executable, "-I", fake_cloud.__file__, str(directory))
        until(lambda: host.run("ss", "-Hltn", "sport = :80"), "the mock listens")

    def reset(self, *, port=80, patience=None):
        self.holder.write_text(HERE)
        self.fault.unlink(missing_ok=True)
        self.failed.write_text("")
        text = re.sub(
            r"https?://[^/]+", f"http://127.0.0.1:{port}", program(PAGE, "floating_ip.py")
        )
        text = text.replace("/etc/nefia/hcloud-token", str(self._token))
        if patience:
            text = re.sub(r"(?m)^PATIENCE = \d+", f"PATIENCE = {patience}", text)
        self._script.write_text(text.replace("sleep(5)", "sleep(0.02)"))

    def command(self, key):
        options = SERVICE[key][2:]
        return [*self.host.prefix, "env", "-i", sys.executable, "-IS", str(self._script), *options]

    def passes(self, key):
        seconds = float(SERVICE["check_timeout"].removesuffix("s")) * SLOWDOWN
        return subprocess.run(self.command(key), timeout=seconds, check=False).returncode == 0


@pytest.fixture(scope="module")
def shared_server(tmp_path_factory):
    with Host() as host:
        yield Server(host, tmp_path_factory.mktemp("cloud"))


@pytest.fixture
def server(shared_server):
    shared_server.reset()
    return shared_server


@pytest.mark.parametrize("key", ["check", "ready"])
def test_a_definite_answer_decides(server, key):
    assert server.passes(key)
    server.holder.write_text(ELSEWHERE)
    assert not server.passes(key)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_failing_api_fails_no_check(server, fault):
    server.reset(patience=0.3 if fault.endswith(("hang", "trickle")) else None)
    server.fault.write_text(fault)
    assert server.passes("check")
    assert server.passes("ready")


def test_the_check_gives_up_before_its_timeout(server):
    server.fault.write_text(f"{API} trickle")
    assert server.passes("check")
    assert server.failed.read_text()


def test_an_unreachable_api_fails_no_check(server):
    server.reset(port=81)
    assert server.passes("check")
    assert server.passes("ready")


@pytest.mark.parametrize("status", [401, 403, 404])
def test_a_wrong_token_or_id_fails_the_start_but_stops_nothing(server, status):
    server.fault.write_text(f"{API} {status}")
    assert server.passes("check")
    assert not server.passes("ready")


@pytest.mark.parametrize(
    "fault", [f"{API} 503", f"{API} truncated", f"{API} hang", f"{ASSIGN} 423", f"{METADATA} 503"]
)
def test_the_program_outlasts_a_failing_api(server, fault):
    server.reset(patience=0.3)
    server.holder.write_text(ELSEWHERE)
    server.fault.write_text(fault)
    with ExitStack() as stack:
        running = stack.enter_context(subprocess.Popen(server.command("run")))
        stack.callback(running.kill)
        until(
            lambda: running.poll() is not None or server.failed.read_text().count("\n") > 1,
            "it has tried again",
        )
        assert running.poll() is None
        server.fault.unlink()
        until(lambda: server.holder.read_text() == HERE, "the floating IP is here")
