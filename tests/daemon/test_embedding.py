"""A node in a program: `nefia.open_node`, on real disks and sockets (docs/guides/embedding.md)."""

import ast
import contextvars
import json
import math
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path

import pytest
import structlog
import trio

import nefia
from nefia.base.errors import (
    DataInUse,
    DiskFailed,
    InvalidArgument,
    InvalidConfiguration,
    NotLeader,
    OutcomeUnknown,
    ShuttingDown,
)
from nefia.linux.syscalls import KillTimer
from nefia.raft.effects import Write
from nefia.storage.file_store import FileStore
from nefia.storage.interface import Ended
from tests import ROOT
from tests.processes import free_ports
from tests.state.words import Words

pytestmark = pytest.mark.realtime


@pytest.fixture
def workdir() -> Iterator[Path]:
    """A directory with a short name, since a Unix socket's path has 107 bytes at most."""
    directory = Path(tempfile.mkdtemp(prefix="nefia-"))
    yield directory
    shutil.rmtree(directory)


@pytest.fixture(autouse=True)
def _default_logs_afterwards() -> Iterator[None]:
    yield
    structlog.reset_defaults()


def config_of(workdir: Path, name: str = "single", port: int | None = None, **more) -> nefia.Config:
    cluster = {"enabled": port is not None, "node_id": name, **more}
    if port is not None:
        cluster |= {"bind_addr": f"127.0.0.1:{port}", "advertise_addr": f"127.0.0.1:{port}"}
    path = workdir / f"{name}.yaml"
    path.write_text(json.dumps({"state_dir": str(workdir / name), "cluster": cluster}))
    return nefia.load_config(path)


def run(main: Callable[[], Awaitable[object]]) -> None:
    async def within_limits() -> None:
        with trio.fail_after(30):
            await main()

    trio.run(within_limits, clock=nefia.BootClock())


async def leads(node: nefia.EmbeddedNode[Words]) -> None:
    while not node.leads:  # noqa: ASYNC110
        await trio.sleep(0.01)


def test_a_machine_outlives_the_program(workdir: Path) -> None:
    config = config_of(workdir)

    async def main() -> None:
        async with nefia.open_node(config, machine=Words) as node:
            await leads(node)
            assert await node.apply(b"a", request_id="r-1") == b"1"
            assert (await node.read()).words == [b"a"]
            with pytest.raises(nefia.Refused, match="Nothing is no word"):
                await node.apply(b"")
            await node.ask("snapshot")
            assert await node.apply(b"b") == b"2"
        with pytest.raises(ShuttingDown):
            await node.apply(b"c")
        async with nefia.open_node(config, machine=Words) as node:
            await leads(node)
            assert await node.apply(b"a", request_id="r-1") == b"1"
            assert node.local().words == [b"a", b"b"]

    run(main)


def test_three_nodes_in_one_program(workdir: Path) -> None:
    first, second, third = free_ports(3)

    async def main() -> None:
        async with (
            nefia.open_node(config_of(workdir, "a", first), machine=Words) as one,
            nefia.open_node(config_of(workdir, "b", second), machine=Words) as two,
        ):
            await one.ask("init")
            await leads(one)
            await one.ask("add_peer", id="b", addr=f"127.0.0.1:{second}")
            async with nefia.open_node(config_of(workdir, "c", third), machine=Words) as three:
                await one.ask("add_peer", id="c", addr=f"127.0.0.1:{third}")
                assert await one.apply(b"a") == b"1"
                assert await two.apply(b"b", forward=True) == b"2"
                with pytest.raises(NotLeader):
                    await three.apply(b"c")
                with pytest.raises(NotLeader):
                    await three.read()
                with pytest.raises(nefia.Refused):
                    await three.apply(b"", forward=True)
                await one.ask("transfer_leader", to="c")
                assert await three.apply(b"c") == b"3"
            # It has transferred leadership, so the other two continue at once.
            while not (one.leads or two.leads):  # noqa: ASYNC110
                await trio.sleep(0.01)
            assert await one.apply(b"d", forward=True) == b"4"

    run(main)


class Service:
    """An embedded service that records when it started and stopped."""

    def __init__(self) -> None:
        self.told: list[str] = []
        self.began = trio.Event()

    async def __call__(self, node: nefia.EmbeddedNode[Words], tenure: nefia.Tenure) -> None:
        self.told.append(f"term {tenure.term}")
        try:
            await node.apply(b"by the service")
            self.began.set()
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await node.apply(b"last words")
            self.told.append("ended")


def test_leaving_the_block_stops_the_service_gracefully(workdir: Path) -> None:
    service = Service()
    config = config_of(workdir)

    async def main() -> None:
        async with nefia.open_node(config, machine=Words, serve=service):
            await service.began.wait()
        assert [told.split()[0] for told in service.told] == ["term", "ended"]
        async with nefia.open_node(config, machine=Words) as node:
            await leads(node)
            assert (await node.read()).words == [b"by the service", b"last words"]

    run(main)


def test_a_program_that_only_wants_to_lead_needs_no_machine(workdir: Path) -> None:
    began = trio.Event()

    async def serve(node: nefia.EmbeddedNode[None], tenure: nefia.Tenure) -> None:
        began.set()
        await trio.sleep_forever()

    async def main() -> None:
        async with nefia.open_node(config_of(workdir), serve=serve) as node:
            await began.wait()
            assert (await node.ask("status"))["is_leader"]
            with pytest.raises(InvalidArgument, match="no state machine"):
                await node.apply(b"a")
            with pytest.raises(InvalidArgument, match="no state machine"):
                await node.read()
            with pytest.raises(InvalidArgument, match="no state machine"):
                node.local()

    run(main)


def test_a_node_without_a_possible_successor_may_stall(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A breakpoint or a busy machine must not kill a program that has no peers."""
    service = Service()
    set_to: set[float] = set()

    class Timer(KillTimer):
        def set(self, when: float) -> None:
            set_to.add(when)

    monkeypatch.setattr("nefia.services.embedded.KillTimer", Timer)

    async def main() -> None:
        async with nefia.open_node(config_of(workdir), machine=Words, serve=service):
            await service.began.wait()

    run(main)
    assert set_to == {math.inf}


@pytest.mark.parametrize("how", ["cancelled", "raised"])
def test_any_other_exit_stops_the_service_too(workdir: Path, how: str) -> None:
    service = Service()

    async def main() -> None:
        with trio.CancelScope() as outside:
            async with nefia.open_node(config_of(workdir), machine=Words, serve=service):
                await service.began.wait()
                if how == "raised":
                    raise ValueError("the program's own")
                outside.cancel()
                await trio.sleep_forever()
        assert how == "cancelled"

    if how == "raised":
        with pytest.raises(ValueError, match="the program's own"):
            run(main)
    else:
        run(main)
    assert service.told[1:] == ["ended"]


def test_a_machine_that_fails_is_rebuilt(workdir: Path) -> None:
    async def main() -> None:
        async with nefia.open_node(config_of(workdir), machine=Words) as node:
            await leads(node)
            await node.apply(b"a")
            with pytest.raises(nefia.NefiaError) as caught:
                await node.apply(b"raise")
            assert (caught.value.code, caught.value.changed) == ("internal", False)
            assert await node.apply(b"b") == b"2"

    run(main)


def test_external_errors_are_raised_unwrapped(workdir: Path) -> None:
    config = config_of(workdir)

    async def main() -> None:
        async with nefia.open_node(config, machine=Words):
            with pytest.raises(DataInUse):
                async with nefia.open_node(config, machine=Words):
                    pass

    run(main)


def test_a_failed_disk_does_not_end_it(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node restarts from what the disk holds, with another machine and the service."""
    service = Service()
    write, failures = FileStore.begin_write, [DiskFailed("no more")]

    def begin_write(store: FileStore, order: Write, ended: Ended) -> None:
        def end(error: Exception | None) -> None:
            breaks = b"break" in repr(order.entries).encode() and failures
            ended(failures.pop() if breaks else error)

        write(store, order, end)

    async def main() -> None:
        monkeypatch.setattr(FileStore, "begin_write", begin_write)
        async with nefia.open_node(config_of(workdir), machine=Words, serve=service) as node:
            await service.began.wait()
            before = node.local()
            with pytest.raises(OutcomeUnknown):
                await node.apply(b"break", request_id="r-1")
            service.began = trio.Event()
            await service.began.wait()
            await node.apply(b"break", request_id="r-1")
            after = await node.read()
            assert after is not before
            assert after.words.count(b"break") == 1

    monkeypatch.setattr("nefia.daemon.daemon.FIRST_RESTART_SECONDS", 0.1)
    run(main)
    assert not failures


class Generator(Words):
    def snapshot(self) -> Iterable[bytes]:
        yield from self.words


class Nameless(Words):
    name = ""


@pytest.mark.parametrize("machine", [Generator, Nameless])
def test_an_invalid_machine_is_refused(workdir: Path, machine: type[Words]) -> None:
    async def main() -> None:
        with pytest.raises(InvalidArgument):
            async with nefia.open_node(config_of(workdir), machine=machine):
                pass

    run(main)


def test_serve_is_refused_under_the_short_stop_budget_of_virtual_ips(workdir: Path) -> None:
    raft = {"leader_lease": "200ms", "heartbeat_timeout": "250ms", "election_timeout": "250ms"}
    address = {"name": "ip", "kind": "address", "address": "192.0.2.10/24", "interface": "lo"}
    path = workdir / "nefia.yaml"
    settings = {
        "state_dir": str(workdir),
        "cluster": {"enabled": False, "raft": raft},
        "services": [address],
    }
    path.write_text(json.dumps(settings))

    async def main() -> None:
        config = nefia.load_config(path)
        with pytest.raises(InvalidConfiguration, match="serve needs at least 200ms"):
            async with nefia.open_node(config, machine=Words, serve=trio.sleep_forever):
                pass

    run(main)


@pytest.mark.parametrize(("lease", "is_refused"), [("2900ms", True), ("2800ms", False)])
def test_serve_alone_is_refused_under_a_short_stop_budget(workdir, lease, is_refused):
    raft = {"leader_lease": lease, "heartbeat_timeout": "3s", "election_timeout": "3s"}
    config = config_of(workdir, "n1", *free_ports(1), raft=raft)

    async def main() -> None:
        async with nefia.open_node(config, machine=Words, serve=Service()) as node:
            assert (await node.ask("status"))["state"] == "Uninitialized"

    if is_refused:
        with pytest.raises(InvalidConfiguration, match="serve needs at least 200ms"):
            run(main)
    else:
        run(main)


def test_a_command_is_bytes(workdir: Path) -> None:
    """This node would accept text, but the nodes that decode the entry would not."""

    async def main() -> None:
        async with nefia.open_node(config_of(workdir), machine=Words) as node:
            with pytest.raises(InvalidArgument):
                await node.apply("text")  # type: ignore[arg-type]

    run(main)


def test_a_clock_that_stops_during_suspend_is_refused(workdir: Path) -> None:
    async def main() -> None:
        async with nefia.open_node(config_of(workdir), machine=Words):
            pass

    with pytest.raises(InvalidConfiguration, match="suspended"):
        trio.run(main)


def test_it_needs_its_assertions() -> None:
    program = (
        "import trio, nefia\n"
        "async def main():\n"
        "    async with nefia.open_node(None, machine=None): pass\n"
        "trio.run(main, clock=nefia.BootClock())\n"
    )
    argv = [sys.executable, "-O", "-c", program]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert "InvalidConfiguration: nefia does not run with python -O" in done.stderr


# The log.

FAILING_PROGRAM = """
import logging, sys, structlog, trio, nefia
from tests.state.words import Words
nefia.open_node
assert not structlog.is_configured() and not logging.getLogger("nefia").hasHandlers()
{set_up}
failed = trio.Event()
async def serve(node, tenure):
    password = "hunter" + "2"
    failed.set()
    raise RuntimeError("no database")
async def main():
    async with nefia.open_node(nefia.load_config(sys.argv[1]), machine=Words, serve=serve):
        await failed.wait()
trio.run(main, clock=nefia.BootClock())
"""


def output_of_a_failure(workdir: Path, set_up: str) -> subprocess.CompletedProcess[str]:
    argv = [sys.executable, "-c", FAILING_PROGRAM.format(set_up=set_up), config_of(workdir).path]
    done = subprocess.run(argv, capture_output=True, text=True, cwd=ROOT, timeout=60)
    assert done.returncode == 0, done.stderr
    assert "hunter2" not in done.stdout + done.stderr
    return done


@pytest.mark.smoke
def test_without_any_set_up_a_failure_is_one_line_without_variables(workdir: Path) -> None:
    done = output_of_a_failure(workdir, "")
    assert done.stdout == ""
    assert all(line.startswith("timestamp=") for line in done.stderr.splitlines())
    assert 'event=program_failed service=program error="RuntimeError at ' in done.stderr


def test_a_program_keeps_its_configuration_of_logging(workdir: Path) -> None:
    done = output_of_a_failure(workdir, "logging.basicConfig(stream=sys.stdout)")
    assert done.stderr == ""
    assert "ERROR:nefia.services:program_failed service=program message=" in done.stdout
    assert "RuntimeError: no database" in done.stdout
    assert "INFO" not in done.stdout


def test_a_program_keeps_its_configuration_of_structlog(workdir: Path) -> None:
    set_up = "structlog.configure(processors=[lambda _, level, event: 'mine ' + event['event']])"
    done = output_of_a_failure(workdir, set_up)
    assert done.stderr == ""
    assert "mine program_failed\n" in done.stdout


# The package.


def test_names_are_there_and_typed() -> None:
    source = ast.parse((ROOT / "nefia" / "__init__.py").read_text())
    imports = [node for node in source.body if isinstance(node, ast.Import | ast.ImportFrom)]
    typed = {alias.asname or alias.name for node in imports for alias in node.names}
    assert typed == {*nefia.__all__, "errors", "logs"}
    for name in typed:
        assert getattr(nefia, str(name)) is not None
    with pytest.raises(AttributeError):
        _ = nefia.nothing  # type: ignore[attr-defined]
    assert (ROOT / "nefia" / "py.typed").exists()


def test_they_cost_nothing_until_they_are_asked_for() -> None:
    program = "import nefia, sys; assert 'trio' not in sys.modules; nefia.open_node; import trio"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


def test_the_writes_of_serve_are_fenced_by_its_term(workdir: Path) -> None:
    config = config_of(workdir)
    served = trio.Event()
    stragglers = []

    async def serve(node: nefia.EmbeddedNode[Words], tenure: nefia.Tenure) -> None:
        runs = await node.kv.get("runs", default="0")
        await node.kv.put(runs.key, str(int(runs.value) + 1), if_version=runs.version)
        stragglers.append(contextvars.copy_context())
        served.set()
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await node.kv.put("stopped", "as planned")

    async def write_late(node: nefia.EmbeddedNode[Words]) -> None:
        with pytest.raises(nefia.LeaseLost):
            await node.kv.put("runs", "stale")
        await node.kv.delete("stopped", fenced=False)

    async def main() -> None:
        async with nefia.open_node(config, machine=Words, serve=serve):
            await served.wait()
        async with nefia.open_node(config, machine=Words) as node:
            listed = [(each.key, each.value) async for each in node.kv.list()]
            assert listed == [("runs", "1"), ("stopped", "as planned")]
            async with trio.open_nursery() as nursery:
                stragglers[0].run(nursery.start_soon, write_late, node)
            assert [each.value async for each in node.kv.list(local=True)] == ["1"]
        with pytest.raises(ShuttingDown):
            await node.kv.get("runs")

    run(main)
