"""A queue chooses how long it holds its keys."""

import pytest
import trio

from nefia.base.errors import InvalidArgument
from tests.cli.fake_daemon import ask


async def test_a_key_is_free_after_the_lifetime_that_the_statistics_show(alone):
    await alone.ask("n1", "queue_set", queue="mail", key_lifetime="1m")
    push = {"queue": "mail", "payload": 1, "key": "k"}
    await alone.ask("n1", "queue_push", **push)
    task = (await alone.ask("n1", "queue_claim", worker="w"))["task"]
    await alone.ask("n1", "queue_ack", id=task["id"], token=task["token"])
    assert (await alone.ask("n1", "queue_stats"))["queues"]["mail"]["key_lifetime"] == "1m"
    assert not (await alone.ask("n1", "queue_push", **push))["changed"]
    await trio.sleep(61)
    assert (await alone.ask("n1", "queue_push", **push))["changed"]
    for queue, lifetime in (("mail", "25h"), ("mail", "1s"), ("_reactor", "5m")):
        with pytest.raises(InvalidArgument):
            await alone.ask("n1", "queue_set", queue=queue, key_lifetime=lifetime)


def test_the_command(tmp_path, monkeypatch):
    monkeypatch.setenv("NEFIA_STATE_DIR", str(tmp_path))
    words = "queue", "set", "--queue", "mail", "--key-lifetime", "5m"
    result, request = ask(tmp_path, "queue_set", {}, *words)
    assert (request.params.queue, request.params.key_lifetime.ms) == ("mail", 300_000)
    assert result.exit_code == 0
    assert "5m" in result.stdout
