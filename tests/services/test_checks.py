"""Built-in checks against servers on loopback, the key `ready`, and the threshold of `can_run`."""

import ssl
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.raft.leader_preference import FailedChecks
from nefia.services.checks.eligibility import EligibilityCheck
from nefia.services.checks.health import Health
from nefia.services.checks.network import HttpAnswer, check_http
from tests.processes import free_ports
from tests.services.real_guard import TENURE
from tests.tls.certificates import bake, write


@pytest.fixture
async def health(nursery):
    made = Health("node-1", TrioNodeClock())
    nursery.start_soon(made.run)
    return made


async def serve(nursery, *pieces, context=None):
    """Start a server that gives this answer. Return its address and the requests that it gets."""
    requests = []

    async def answer(stream):
        if context:
            stream = trio.SSLStream(stream, context, server_side=True, https_compatible=True)
        try:
            requests.append(await stream.receive_some())
            for piece in pieces:
                if piece is None:
                    await trio.sleep_forever()
                await stream.send_all(piece)
                await trio.lowlevel.checkpoint()
        except trio.BrokenResourceError:
            pass  # The check has seen enough.

    [listener] = await nursery.start(partial(trio.serve_tcp, answer, 0, host="127.0.0.1"))
    return f"127.0.0.1:{listener.socket.getsockname()[1]}", requests


@pytest.mark.parametrize(
    ("pieces", "verdict"),
    [
        ([b"HTTP/1.1 200 OK\r\n", None], ""),
        ([b"HTTP/1.0 30", b"2\r\nLocation: /\r\n\r\n"], ""),
        ([b"HTTP/1.1 503 Busy\r\n\r\n"], " answers with the status 503"),
        (
            [b"HTTP/1.1 103 Hints\r\nA: b\r\n\r\n", b"HTTP/1.1 404 No\r\n"],
            " answers with the status 404",
        ),
        ([b"SSH-2.0-OpenSSH\r\n"], " does not answer in HTTP"),
        ([b"HTTP/1.1 100 Go on\r\n\r\n" * 9000], " does not answer in HTTP"),
        ([], " does not answer in HTTP"),
    ],
)
async def test_http(health, nursery, pieces, verdict) -> None:
    at, requests = await serve(nursery, *pieces)
    config = HookConfig(name="web", check_http=f"http://{at}/health?token=x", check_timeout=30)
    assert await health.check(config, TENURE) == (verdict and f"http://{at}/health{verdict}")
    assert requests[0].startswith(f"GET /health?token=x HTTP/1.1\r\nHost: {at}\r\n".encode())


@pytest.mark.parametrize(
    ("location", "redirect"),
    [
        ("https://{at}/health?token=x", "https://{at}/health"),
        ("//shop.example.com/health?token=x", "http://shop.example.com/health"),
        ("https://shop.example.com/login?next=/health", ""),
        ("/health/?token=x", ""),
        ("/health?token=x", ""),
        ("http://[", ""),
    ],
)
async def test_a_redirect_that_changes_only_the_scheme_or_the_host(nursery, location, redirect):
    target = location.format(at="127.0.0.1").encode()
    at, _ = await serve(nursery, b"HTTP/1.1 301 Moved\r\n", b"location: %s\r\n\r\n" % target)
    answer = await check_http(f"http://{at}/health?token=x")
    assert answer == HttpAnswer(error="", redirect=redirect.format(at="127.0.0.1"))


async def test_check_headers_replace_the_usual_ones(health, nursery) -> None:
    at, requests = await serve(nursery, b"HTTP/1.1 200 OK\r\n\r\n")
    headers = (("host", "shop.example.com"), ("X-Forwarded-Proto", "https"))
    config = HookConfig(name="web", check_http=f"http://{at}/", check_headers=headers)
    assert await health.check(config, TENURE) == ""
    assert requests[0].lower().count(b"host:") == 1
    assert b"\r\nHost: shop.example.com\r\n" in requests[0]
    assert b"\r\nX-Forwarded-Proto: https\r\n" in requests[0]


async def test_a_trial_s_further_checks_kill_no_service_sooner(autojump_clock, nursery) -> None:
    health = Health("node-1", TrioNodeClock())
    health._ask = AsyncMock(return_value="refused")
    config = HookConfig(name="web", check=("false",), check_interval=90)

    async def trial():
        while True:
            await trio.sleep(0.1)
            health.has_passed_since("web", trio.current_time())

    nursery.start_soon(trial)
    began = trio.current_time()
    await health.failure(config, TENURE)
    assert trio.current_time() - began == pytest.approx(3 * 90, abs=1)
    assert health._ask.call_count > 100


async def test_https_takes_any_certificate(health, nursery, tmp_path) -> None:
    files = write(tmp_path / "tls", bake("both", "node-1"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    at, _ = await serve(nursery, b"HTTP/1.1 204 No Content\r\n\r\n", context=context)
    config = HookConfig(name="web", check_http=f"https://{at}", check_timeout=30)
    assert await health.check(config, TENURE) == ""


async def test_a_server_that_only_accepts_passes_tcp_and_fails_http(health, nursery) -> None:
    at, _ = await serve(nursery, None)
    assert await health.check(HookConfig(name="a", check_tcp=at, check_timeout=30), TENURE) == ""
    hung = HookConfig(name="a", can_run_http=f"http://{at}/", check_timeout=0.05)
    assert await health.can_run(hung) == f"a could not run: http://{at}/ took longer than 0.05 s"


async def test_a_closed_port_fails_a_running_service(health) -> None:
    at = f"127.0.0.1:{free_ports(1)[0]}"
    config = HookConfig(name="web", check_tcp=at, check_interval=0.01, check_timeout=30)
    said = await health.failure(config, TENURE)
    assert said == f"its check has failed 3 times: {at}: connection refused"


async def test_an_outage_begins_with_the_first_of_the_failures_in_a_row(autojump_clock) -> None:
    outages = []
    health = Health("node-1", TrioNodeClock(), note_outage=outages.append)
    health._ask = AsyncMock(side_effect=["refused", "", "refused", "refused", "refused"])
    await health.failure(HookConfig(name="web", check=("false",), check_interval=10), TENURE)
    assert outages == [30]


async def test_ready_counts_only_at_the_start(autojump_clock) -> None:
    config = CommandConfig(name="app", run=("true",), ready=("false",))
    with trio.move_on_after(3600):
        pytest.fail(await Health("node-1", TrioNodeClock()).failure(config, TENURE))


@pytest.mark.release
async def test_ready_has_its_time(health, tmp_path) -> None:
    ready = ("sh", "-c", f"sleep 0.05; test -e {tmp_path}/$NEFIA_TERM")
    config = CommandConfig(name="app", run=("true",), ready=ready, check_timeout=0.01)
    assert await health.check(config, TENURE) == "sh: exit code 1"
    (tmp_path / str(TENURE.term)).touch()
    assert await health.check(config, TENURE) == ""
    both = CommandConfig(name="app", run=("true",), ready=ready, check=("false",), check_timeout=30)
    assert await health.check(both, TENURE) == "false: exit code 1"


@pytest.mark.parametrize(
    ("values", "results", "unfit"),
    [
        ({}, "+-+--+---+", "        X "),
        ({}, "--+-", "XX  "),
        ({"can_run_failures": 1}, "+-+", " X "),
        ({"can_run_successes": 2}, "+---+-++-", "   XXXX  "),
        ({"can_run_successes": 3}, "-+++", "XXX "),
    ],
)
async def test_can_run_has_a_threshold(autojump_clock, nursery, values, results, unfit) -> None:
    outcomes = iter(results)

    async def can_run(_config):
        return "" if next(outcomes) == "+" else "no route"

    own = SimpleNamespace(may_lead=True, reason="", failed=FailedChecks(), turns=0)
    member_health = SimpleNamespace(
        node_id="n1", own=own, update=vars(own).update, turns_of_others=dict, changed=trio.Event()
    )
    links = SimpleNamespace(changed=trio.Event(), is_known=True)
    health = SimpleNamespace(can_run=can_run, links=links, hold=str, obstacle=lambda _: "")
    config = HookConfig(name="app", can_run=("ping",), check_interval=1.0, **values)
    nursery.start_soon(EligibilityCheck(member_health, TrioNodeClock(), [config], None, health).run)
    seen = ""
    for number in range(len(results)):
        await trio.sleep(1.0 if number else 0.5)
        seen += "X" if own.reason else " "
    assert seen == unfit


@pytest.mark.parametrize(
    ("leader", "installs_for", "unfit_after"),
    [("n1", 0, 8), ("n1", 20, 20), ("n1", 100, 45), ("n2", 0, 5), ("n2", 20, 5)],
)
async def test_a_slow_installation_of_a_push_costs_the_leader_no_eligibility(
    autojump_clock, nursery, leader, installs_for, unfit_after
) -> None:
    own = SimpleNamespace(may_lead=True, reason="", failed=FailedChecks(), turns=0)
    member_health = SimpleNamespace(
        own=own, update=vars(own).update, node_id="n1", leader_id=leader
    )
    links = SimpleNamespace(changed=trio.Event(), is_known=True)
    health = SimpleNamespace(links=links, hold=lambda: "it lacks version 2")
    end = trio.current_time() + installs_for
    check = EligibilityCheck(
        member_health, TrioNodeClock(), [], None, health, 1.0, lambda: trio.current_time() < end
    )
    nursery.start_soon(check.run)
    await trio.sleep(unfit_after - 0.5)
    assert not own.reason
    await trio.sleep(2)
    assert own.reason == "it lacks version 2"
