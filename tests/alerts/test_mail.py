"""The mistakes that a mail URL shows by itself."""

import smtplib

import pytest

from nefia.alerts.mail import MailUrl

OPTIONS = "from=vpn@example.org&to=admin@example.org"


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        (f"mailtos://vpn@example.org:secret@localhost?{OPTIONS}", "special character"),
        *((f"mailtos://vpn:sec{c}ret@localhost?{OPTIONS}", "special character") for c in "@:/?#"),
        (f"mailtos://vpn@example.org:sec/ret@localhost?{OPTIONS}", "special character"),
        (f"smtp://vpn:secret@localhost?{OPTIONS}", "begins with mailtos://"),
        (f"mailtos://vpn:secret@localhost:993?{OPTIONS}", "for reading mail"),
        (f"mailtos://vpn:secret@localhost:smtp?{OPTIONS}", "no number"),
        (f"mailtos://vpn:secret@localhost:70000?{OPTIONS}", "no number"),
        (f"mailtos://vpn:secret@localhost?{OPTIONS}&mode=tls", "mode= takes"),
        (f"mailtos://vpn:secret@localhost?{OPTIONS}?mode=ssl", "second ?"),
        (f"mailtos://vpn:secret@localhost&{OPTIONS}", "must begin with ?"),
        ("mailto://localhost?to=admin@example.org", "add from="),
    ],
)
def test_a_mistake_is_named(url: str, cause: str) -> None:
    assert cause in MailUrl(url).mistake()


@pytest.mark.parametrize(
    "url",
    [
        f"mailtos://vpn%40example.org:s%2Fe&c@localhost:465?{OPTIONS}&mode=SSL",
        "mailtos://vpn:secret@localhost:587/admin@example.org/other@example.org",
        "mailtos://localhost?user=vpn@example.org&pass=secret",
        f"mailto://[::1]:25?{OPTIONS}",
        "tgram://123:abc/456",
    ],
)
def test_a_correct_url_is_not_blamed_for_its_server(url: str) -> None:
    assert MailUrl(url).mistake() == ""


def test_a_fault_of_the_server_gets_no_advice_about_the_url() -> None:
    relay = MailUrl(f"mailto://localhost:25?{OPTIONS}")
    assert "mode=" not in relay.failure(smtplib.SMTPServerDisconnected(), "insecure").reason
    assert "login" not in relay.refusal("ad...@example.org", 550, "insecure").reason
    assert "password" not in relay.failure(smtplib.SMTPAuthenticationError(454, ""), "ssl").reason
