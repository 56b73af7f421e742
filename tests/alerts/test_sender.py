"""The real sender, with Apprise, against servers on loopback."""

from __future__ import annotations

import os
import pwd
import socket
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from nefia.alerts.delivery import Delivery
from nefia.alerts.message import Message
from nefia.base.errors import ServiceFailed
from tests.alerts.servers import HOOK, PING, MailServer, WebServer
from tests.processes import free_ports

pytestmark = [pytest.mark.realtime, pytest.mark.filterwarnings("ignore::UserWarning:aiosmtpd")]

MESSAGE = Message("büro: node-1 is down", "Clients are served by node-2.\n\nCheck its power.")


def error_of(url: str, message: Message | None = MESSAGE) -> str:
    with pytest.raises(ServiceFailed) as raised:
        Delivery(url, message).run()
    return raised.value.message


def test_a_mail_arrives() -> None:
    with MailServer() as server:
        assert Delivery(server.url(), MESSAGE).run() == "E-Mail"
    [mail] = server.mails
    assert mail.subject == MESSAGE.title
    assert mail.text.split() == MESSAGE.body.split()


@pytest.mark.release
def test_a_name_mentions_nobody_in_a_chat() -> None:
    name = "@channel <!here> <users/all> [invoice](http://127.0.0.1/)"
    with WebServer() as server:
        assert Delivery(server.chat_url, Message(name, f"{name} is silent")).run() == "Mattermost"
    [text] = server.posts
    assert "is silent" in text
    assert not [each for each in ("@channel", "<!", "<users", "](") if each in text]


@pytest.mark.release
def test_an_error_names_the_cause_and_no_secret() -> None:
    [closed] = free_ports(1)
    with MailServer() as mail, WebServer() as web:
        assert error_of(mail.url("wrong")) == "the mail server refuses the user or the password"
        assert error_of(mail.url().replace("mailto:", "mailtos:")) == (
            "the mail server does not offer STARTTLS, or no login"
        )
        assert error_of(f"{web.chat_url}x") == "the server has answered with the status 404"
        assert error_of(f"{web.chat_url}x?optional=yes").endswith("status 404")
        assert error_of(web.chat_url.replace("mmost:", "mmosts:")) == "the TLS handshake has failed"
    assert error_of(f"mmost://127.0.0.1:{closed}/{HOOK}") == (
        "the connection has failed: connection refused"
    )
    assert error_of(f"nosuchservice://127.0.0.1/{HOOK}").startswith("Apprise does not understand")


def test_a_heartbeat_is_a_get() -> None:
    with WebServer() as server:
        Delivery(server.ping_url, None).run()
        assert len(server.pings) == 1
        assert error_of(f"{server.ping_url}x", None).endswith("the status 404")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_the_sender_is_unprivileged_and_shows_no_url() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        delivery = Delivery(f"http://127.0.0.1:{listener.getsockname()[1]}/{PING}", None)

        def send() -> None:
            with suppress(ServiceFailed):
                delivery.run()

        (thread := threading.Thread(target=send)).start()
        listener.settimeout(60)
        with listener.accept()[0]:
            [keeper] = Path(f"/proc/self/task/{thread.native_id}/children").read_text().split()
            [pid] = Path(f"/proc/{keeper}/task/{keeper}/children").read_text().split()
            status = Path(f"/proc/{pid}/status").read_text()
            arguments = Path(f"/proc/{pid}/cmdline").read_text()
        thread.join()
    fields = {name.rstrip(":"): values for name, *values in map(str.split, status.splitlines())}
    assert fields["Uid"] == [str(pwd.getpwnam("nobody").pw_uid)] * 4
    assert (fields["Groups"], fields["NoNewPrivs"]) == ([], ["1"])
    assert int(fields["CapPrm"][0], 16) == 0
    assert "nefia.alerts.sender" in arguments
    assert PING not in arguments
