"""The `exec` and `alert` actions, with real processes and sockets, and their cleanup."""

import json
import os
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
import structlog
import trio

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import InvalidArgument
from nefia.base.program_output import MAX_OUTPUT_BYTES
from nefia.config.schema.reactor import AlertConfig, ExecConfig, parse_template
from nefia.services.reactor import actions
from nefia.services.reactor.actions import ActionFailed, AlertSender, Commands, Secrets
from nefia.services.reactor.events import parse_event
from tests.manual.pages import program
from tests.processes import lives
from tests.services.reactor.commands import EVENT_TEXT, EVENT_VALUE, run, shell
from tests.services.reactor.driving import EVENT
from tests.waiting import eventually

pytestmark = pytest.mark.slow


class TestCommands:
    async def test_the_event_is_on_standard_input(self) -> None:
        assert json.loads(await run(shell("cat"))) == EVENT

    async def test_arguments_and_environment(self) -> None:
        said = await run(shell('echo "$1 $NEFIA_TERM"', "--host=${host}"), NEFIA_TERM="7")
        assert said == "--host=web-1 7\n"

    async def test_the_daemons_environment_is_not_inherited(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("NOTIFY_SOCKET", "/run/systemd/notify")
        assert await run(shell('echo "$NOTIFY_SOCKET$PATH"')) == f"{os.environ['PATH']}\n"

    async def test_a_signal_without_a_name(self) -> None:
        with pytest.raises(ActionFailed, match="signal 40"):
            await run(shell("kill -40 $$"))

    @pytest.mark.release
    async def test_no_shell_interprets_a_value(self, tmp_path: Path) -> None:
        value = f"$(touch {tmp_path}/touched); `id`"
        event, text = parse_event(json.dumps(EVENT | {"data": {"x": value}}))
        action = ExecConfig(run=(parse_template("/bin/echo"), parse_template("${data.x}")))
        result = await Commands(TrioNodeClock()).run(action, event, text, {})
        assert result["output"] == f"{value}\n"
        assert not (tmp_path / "touched").exists()

    @pytest.mark.release
    async def test_other_exits_are_failures(self) -> None:
        with pytest.raises(ActionFailed, match="exit code 3: oh no"):
            await run(shell("echo oh no >&2; exit 3"))
        with pytest.raises(ActionFailed, match="SIGKILL"):
            await run(shell("kill -9 $$"))
        with pytest.raises(ActionFailed, match="cannot be run"):
            await run(ExecConfig(run=(parse_template("/no/such/program"),)))
        with pytest.raises(InvalidArgument, match=r"data\.gone"):
            await run(shell("true", "${data.gone}"))

    async def test_a_write_that_the_sandbox_refuses_names_the_cure(self, monkeypatch) -> None:
        monkeypatch.setattr(actions, "own_unit", lambda: "nefia.service")
        refused = "echo 'sh: cannot create /var/spool/app/x: Read-only file system'; exit 2"
        cure = "add ReadWritePaths=-/var/spool/app with systemctl edit nefia.service"
        with pytest.raises(ActionFailed, match=cure):
            await run(shell(refused))

    @pytest.mark.release
    async def test_only_the_end_of_its_output_is_kept(self) -> None:
        said = await run(shell("yes | head -c 1000000; echo end"))
        assert len(said) == MAX_OUTPUT_BYTES
        assert said.endswith("y\nend\n")

    async def test_a_timeout_kills_all_its_processes(
        self, tmp_path: Path, nursery, mock_clock
    ) -> None:
        pid = tmp_path / "pid"
        script = f"sleep 60 & echo $! > {pid}; wait"
        mock_clock.rate = 1

        async def skip_to_the_timeout() -> None:
            await eventually(lambda: pid.exists() and pid.read_text())
            mock_clock.jump(100)

        nursery.start_soon(skip_to_the_timeout)
        with pytest.raises(ActionFailed, match="timeout"):
            await run(shell(script, timeout=100))
        await eventually(lambda: not lives(int(pid.read_text())))

    @pytest.mark.release
    @pytest.mark.parametrize("wrapper", ["nohup", "timeout 1h"])
    async def test_its_work_in_the_background_is_waited_for(self, tmp_path, wrapper) -> None:
        work = f"{wrapper} sh -c 'sleep 0.3; touch {tmp_path}/sent' >/dev/null 2>&1"
        assert await run(shell(f"{work} & echo done")) == "done\n"
        assert (tmp_path / "sent").exists()

    @pytest.mark.release
    async def test_work_that_outlasts_the_timeout_is_killed(self, tmp_path: Path) -> None:
        pid = tmp_path / "pid"
        with pytest.raises(ActionFailed, match="timeout"):
            await run(shell(f"sleep 60 & echo $! > {pid}", timeout=1))
        await eventually(lambda: not lives(int(pid.read_text())))

    async def test_a_cancelled_one_is_killed(self, tmp_path: Path) -> None:
        pid = tmp_path / "pid"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run, shell(f"trap '' TERM; echo $$ > {pid}; sleep 60; sleep 60"))
            await eventually(lambda: pid.exists() and pid.read_text())
            nursery.cancel_scope.cancel()
        await eventually(lambda: not lives(int(pid.read_text())))

    async def test_a_fence_kills_without_waiting(self, tmp_path: Path) -> None:
        commands = Commands(TrioNodeClock())
        pid = tmp_path / "pid"

        async def work() -> None:
            action = shell(f"echo $$ > {pid}; sleep 60")
            with pytest.raises(ActionFailed, match="SIGKILL"):
                await commands.run(action, EVENT_VALUE, EVENT_TEXT, {})

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await eventually(lambda: pid.exists() and pid.read_text())
            commands.fence()
            await eventually(lambda: not lives(int(pid.read_text())))

    @pytest.mark.landing(first=1)
    @pytest.mark.parametrize("script", ["true", "exit 3"])
    async def test_a_fence_spares_a_reused_process_id(
        self, script: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        commands = Commands(TrioNodeClock())
        with suppress(ActionFailed):
            await commands.run(shell(script), EVENT_VALUE, EVENT_TEXT, {})
        killed: list[int] = []
        monkeypatch.setattr(os, "killpg", lambda group, number: killed.append(group))
        commands.fence()
        assert killed == []

    async def test_a_command_that_is_starting_during_a_fence_is_killed_too(self) -> None:
        commands = Commands(TrioNodeClock())
        commands.fence()
        with pytest.raises(ActionFailed, match="SIGKILL"):
            await commands.run(shell("sleep 60"), EVENT_VALUE, EVENT_TEXT, {})

    async def test_input_larger_than_a_pipe_is_written_while_the_output_is_read(self) -> None:
        text = b"y" * 1_000_000
        result = await Commands(TrioNodeClock()).run(
            shell("tee /dev/stderr | wc -c"), EVENT_VALUE, text, {}
        )
        assert result["output"].endswith("y\n1000001\n")

    @pytest.mark.release
    async def test_a_child_may_finish_its_output_after_the_exit(self, monkeypatch) -> None:
        monkeypatch.setattr(actions, "OUTPUT_SECONDS", 30)
        assert await run(shell("(sleep 0.1; echo late) & echo early")) == "early\nlate\n"

    @pytest.mark.release
    async def test_a_command_that_reads_nothing(self) -> None:
        event, text = parse_event(json.dumps(EVENT | {"data": {"x": "y" * 60_000}}))
        action = ExecConfig(run=(parse_template("/bin/true"),))
        assert await Commands(TrioNodeClock()).run(action, event, text, {}) == {"output": ""}


class Webhook:
    """A server that answers with `status` and records its requests."""

    def __init__(self) -> None:
        self.status = 204
        self.headers = {"Location": "/elsewhere"}
        self.hang = threading.Event()
        self.hang.set()
        self.requests: list[tuple[dict[str, str], Any]] = []
        outer = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                outer.requests.append((dict(self.headers), json.loads(body)))
                outer.hang.wait(10)
                self.send_response(outer.status)
                for name, value in outer.headers.items():
                    self.send_header(name, value)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        self.server = HTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server.server_port}/hook"


@pytest.fixture
def webhook() -> Iterator[Webhook]:
    hook = Webhook()
    thread = threading.Thread(target=hook.server.serve_forever, args=(0.01,))
    thread.start()
    yield hook
    hook.hang.set()
    hook.server.shutdown()
    thread.join()
    hook.server.server_close()


@pytest.fixture
async def alerts() -> AsyncIterator[AlertSender]:
    async with AlertSender(TrioNodeClock()) as made:
        yield made


async def send(alerts: AlertSender, action: AlertConfig) -> dict[str, Any]:
    return await alerts.send(action, EVENT_VALUE, EVENT_TEXT, "rule", "event:1:rule:0")


class TestAlerts:
    async def test_a_webhook_gets_rule_and_event(
        self, alerts: AlertSender, webhook: Webhook
    ) -> None:
        assert await send(alerts, AlertConfig(webhook=webhook.url)) == {"status": 204}
        [(headers, body)] = webhook.requests
        assert body == {"rule": "rule", "event": EVENT}
        assert headers["Content-Type"] == "application/json"
        assert headers["Idempotency-Key"] == "event:1:rule:0"
        assert headers["User-Agent"].startswith("nefia/")

    async def test_its_json_can_be_of_another_form(
        self, alerts: AlertSender, webhook: Webhook
    ) -> None:
        payload = (("text", parse_template("${host}: ${type} is at ${data.n}")),)
        await send(alerts, AlertConfig(webhook=webhook.url, payload=payload))
        assert webhook.requests[0][1] == {"text": "web-1: disk.usage is at 1"}

    @pytest.mark.parametrize("status", [302, 404, 500])
    async def test_any_other_answer_is_a_failure(
        self, alerts: AlertSender, webhook: Webhook, status: int
    ) -> None:
        webhook.status = status
        with pytest.raises(ActionFailed, match=str(status)):
            await send(alerts, AlertConfig(webhook=webhook.url))
        assert len(webhook.requests) == 1, "a redirect is not followed"

    @pytest.mark.parametrize("cookie", ["a=b", "a=\xff"])
    async def test_no_cookie_is_kept(
        self, alerts: AlertSender, webhook: Webhook, cookie: str
    ) -> None:
        webhook.headers["Set-Cookie"] = cookie
        for _ in range(2):
            await send(alerts, AlertConfig(webhook=webhook.url))
        assert "Cookie" not in webhook.requests[1][0]

    @pytest.mark.parametrize("proxy", ["socks5://127.0.0.1:1", "ftp://secret@a", "http://a:secret"])
    async def test_a_proxy_that_cannot_be_used(
        self, alerts: AlertSender, monkeypatch: pytest.MonkeyPatch, proxy: str
    ) -> None:
        monkeypatch.setenv("all_proxy", proxy)
        with pytest.raises(ActionFailed) as failure:
            await send(alerts, AlertConfig(webhook="http://127.0.0.1:1/"))
        assert "secret" not in failure.value.message

    async def test_an_unreachable_webhook(self, alerts: AlertSender) -> None:
        with pytest.raises(ActionFailed, match="cannot be reached"):
            await send(alerts, AlertConfig(webhook="http://127.0.0.1:1/"))

    @pytest.mark.release
    async def test_a_webhook_that_does_not_answer(
        self, alerts: AlertSender, webhook: Webhook
    ) -> None:
        webhook.hang.clear()
        with pytest.raises(ActionFailed, match="timeout"):
            await send(alerts, AlertConfig(webhook=webhook.url, timeout=0.2))

    async def test_a_line_in_the_log(self, alerts: AlertSender) -> None:
        with structlog.testing.capture_logs() as lines:
            assert await send(alerts, AlertConfig()) == {"logged": True}
        [told] = lines
        assert (told["event"], told["log_level"]) == ("alert", "warning")
        assert (told["rule"], told["host"], told["type"]) == ("rule", "web-1", "disk.usage")
        assert told["content"] == {"rule": "rule", "event": EVENT}

    async def test_custom_headers(self, alerts: AlertSender, webhook: Webhook) -> None:
        action = AlertConfig(webhook=webhook.url, headers=(("content-type", "a/b"),))
        alerts.secrets = {action: Secrets(headers={"Authorization": "Bearer x"})}
        await send(alerts, action)
        [(headers, _)] = webhook.requests
        assert (headers["content-type"], headers["Authorization"]) == ("a/b", "Bearer x")
        assert not {"Content-Type", "X-Nefia-Signature-256"} & headers.keys()

    async def test_a_failure_quotes_no_request(
        self, alerts: AlertSender, nursery: trio.Nursery
    ) -> None:
        async def echo(stream: trio.SocketStream) -> None:
            with suppress(trio.BrokenResourceError):
                async for data in stream:
                    await stream.send_all(data)

        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, echo, [listener])
        url = f"http://127.0.0.1:{listener.socket.getsockname()[1]}/secret"
        with pytest.raises(ActionFailed, match="ProtocolError") as caught:
            await send(alerts, AlertConfig(webhook=url))
        assert "secret" not in caught.value.message


def test_a_signature_covers_secret_body_and_time(monkeypatch: pytest.MonkeyPatch) -> None:
    documented: dict[str, Any] = {}
    exec(program("docs/guides/reactor.md", "signature.py"), documented)
    is_signed, headers = documented["is_signed"], Secrets(b"key").signature(b"body")
    assert is_signed("key", headers, b"body")
    assert not is_signed("other", headers, b"body")
    assert not is_signed("key", headers, b"other")
    assert not is_signed("key", {}, b"body")
    later = int(time.time()) + 600
    monkeypatch.setattr(time, "time", lambda: later)
    assert not is_signed("key", headers, b"body")
    assert not is_signed("key", headers | {"X-Nefia-Timestamp": str(later)}, b"body")
