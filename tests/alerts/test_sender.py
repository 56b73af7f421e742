"""The real sender, with Apprise, against servers on loopback."""

import os
import pwd
import socket
import sys
import tempfile
import threading
from pathlib import Path

import pytest

from nefia.alerts.delivery import Delivery
from nefia.alerts.message import Message
from tests.alerts.servers import HOOK, PASSWORD, PING, MailServer, WebServer, tls_of
from tests.processes import free_ports
from tests.services.reactor.certificates import certified

pytestmark = [pytest.mark.realtime, pytest.mark.filterwarnings("ignore::UserWarning:aiosmtpd")]

MESSAGE = Message("büro: node-1 is down", "Clients are served by node-2.\n\nCheck its power.")


def error_of(url: str, message: Message | None = MESSAGE) -> str:
    return Delivery(url, message).run().error


def test_a_mail_arrives() -> None:
    with MailServer() as server:
        assert Delivery(server.url(), MESSAGE).run().service == "E-Mail"
    [mail] = server.mails
    assert mail.subject == MESSAGE.title
    assert mail.text.split() == MESSAGE.body.split()


@pytest.mark.release
def test_a_name_mentions_nobody_in_a_chat() -> None:
    name = "@channel <!here> <users/all> [invoice](http://127.0.0.1/)"
    with WebServer() as server:
        receipt = Delivery(server.chat_url, Message(name, f"{name} is silent")).run()
    assert receipt.service == "Mattermost"
    [text] = server.posts
    assert "is silent" in text
    assert not [each for each in ("@channel", "<!", "<users", "](") if each in text]


@pytest.mark.release
def test_an_error_names_the_cause_and_no_secret() -> None:
    [closed] = free_ports(1)
    with MailServer() as mail, WebServer() as web:
        assert error_of(mail.url("wrong")) == "the mail server refuses the user or the password"
        assert error_of(mail.url().replace("mailto:", "mailtos:")) == (
            "the mail server offers no STARTTLS; mailto:// sends without TLS"
        )
        assert error_of(f"{web.chat_url}x") == "the server has answered with the status 404"
        assert error_of(f"{web.chat_url}x?optional=yes").endswith("status 404")
        assert error_of(web.chat_url.replace("mmost:", "mmosts:")) == "the TLS handshake has failed"
    assert error_of(f"mmost://127.0.0.1:{closed}/{HOOK}") == (
        "the connection has failed: connection refused"
    )
    assert error_of(f"nosuchservice://127.0.0.1/{HOOK}").startswith("Apprise does not understand")


@pytest.mark.release
def test_a_private_topic_shows_its_status() -> None:
    with WebServer() as server:
        receipt = Delivery(server.private_topic_url, MESSAGE).run()
    assert receipt.error == "the server has answered with the status 403"
    assert receipt.is_final


@pytest.mark.release
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_an_installation_that_nobody_cannot_read_is_not_taken_for_the_cause(tmp_path, monkeypatch):
    """So it is under root's home with pipx."""
    tmp_path.chmod(0o700)
    (tmp_path / "venv").symlink_to(sys.prefix)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "venv/bin/python"))
    with WebServer() as web, MailServer() as mail:
        refused = Delivery(f"{web.chat_url}x", MESSAGE).run()
        assert refused.error == "the server has answered with the status 404"
        assert refused.is_final
        assert error_of(mail.url("wrong")) == "the mail server refuses the user or the password"
        assert error_of(web.private_topic_url) == "the server has answered with the status 403"
        assert error_of(web.chat_url) == ""


@pytest.mark.release
@pytest.mark.parametrize("joint", [",", "&cc=", "&bcc="])
def test_a_retry_skips_the_mailboxes_that_have_the_mail(joint: str) -> None:
    with MailServer() as server:
        url = f"{server.url()}{joint}bob@example.org"
        server.refusing["bob@example.org"] = 550
        first = Delivery(url, MESSAGE).run()
        assert first.error == "the mail server refuses bo...@example.org (code 550)"
        assert first.is_final
        server.refusing.clear()
        assert not Delivery(url, MESSAGE, first.reached).run().error
    assert [it.recipients for it in server.mails] == [["admin@example.org"], ["bob@example.org"]]


@pytest.mark.release
def test_a_retry_skips_the_rooms_that_have_the_message() -> None:
    with WebServer() as server:
        url = f"{server.chat_url}?to=old,operations"
        server.deleted_rooms.add("old")
        first = Delivery(url, MESSAGE).run()
        assert first.error == "for ol..., the server has answered with the status 404"
        assert len(server.posts) == 1
        server.deleted_rooms = {"operations"}
        assert not Delivery(url, MESSAGE, first.reached).run().error
    assert len(server.posts) == 2


@pytest.mark.release
def test_a_receipt_says_whether_a_retry_or_the_next_message_may_succeed() -> None:
    with MailServer() as server:
        server.refusing = {MESSAGE.title: 554}
        assert Delivery(server.url(), MESSAGE).run().is_about_content
        server.refusing = {"admin@example.org": 450}
        greylisted = Delivery(server.url(), MESSAGE).run()
    assert not greylisted.is_final
    assert not greylisted.is_about_content


@pytest.fixture
def private_ca(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A server's context, whose trusted chain Python would refuse by default."""
    files = certified(tmp_path / "ca", strict=False)
    with tempfile.NamedTemporaryFile(dir="/tmp") as trusted:  # The user nobody must read it.
        Path(trusted.name).write_bytes(files.ca.read_bytes())
        Path(trusted.name).chmod(0o644)
        monkeypatch.setenv("SSL_CERT_FILE", trusted.name)
        yield tls_of(files)


@pytest.mark.release
def test_a_private_ca_counts_if_it_is_trusted(private_ca, monkeypatch: pytest.MonkeyPatch) -> None:
    with MailServer(tls=private_ca) as mail, WebServer(tls=private_ca) as web:
        orders = (mail.url(), MESSAGE), (web.chat_url, MESSAGE), (web.ping_url, None)
        assert [error_of(*each) for each in orders] == ["", "", ""]
        assert "for another name" in error_of(web.chat_url.replace("127.0.0.1", "localhost"))
        monkeypatch.delenv("SSL_CERT_FILE")
        for each in orders:
            assert "certificate is not trusted" in error_of(*each)


@pytest.mark.release
def test_a_mistake_in_a_mail_url_does_not_blame_the_server(private_ca) -> None:
    with MailServer(tls=private_ca, begins_with_tls=True) as server:
        assert "needs mode=ssl" in error_of(f"{server.url()}&cto=2")
        assert error_of(f"{server.url()}&mode=ssl") == ""
    with MailServer(tls=private_ca) as server:
        url = server.url()
        for wrong, cause in (
            (f"{url}&mode=ssl", "use mode=starttls"),
            (url.replace("mailtos:", "mailto:"), "begin the URL with mailtos://"),
            (url.replace("nefia:", "nefia@localhost:"), "write @ as %40"),
            (url.replace(f"nefia:{PASSWORD}@", ""), "if it wants a login"),
            (url.replace("from=nefia@example.org&", ""), "from=ADDRESS"),
            (url.replace("admin@example.org", "admin"), "no valid mail address"),
            (f"{url},bob.example.org", "no valid mail address"),
            (f"{url}&to=bob@example.org", "only the last counts"),
        ):
            assert cause in error_of(wrong), wrong


def test_a_heartbeat_is_a_get() -> None:
    with WebServer() as server:
        Delivery(server.ping_url, None).run()
        assert len(server.pings) == 1
        assert error_of(f"{server.ping_url}x", None).endswith("the status 404")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_the_sender_is_unprivileged_and_shows_no_url() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        delivery = Delivery(f"http://127.0.0.1:{listener.getsockname()[1]}/{PING}", None)
        (thread := threading.Thread(target=delivery.run)).start()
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
