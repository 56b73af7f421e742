"""The portal's OpenID client in front of a small provider."""

from collections.abc import Iterator
from typing import Any

import pytest

from nefia.portal.openid import Person, Provider, SignInFailed
from nefia.portal.settings import OpenIdSettings
from tests.portal.provider import CLIENT, SECRET, FakeProvider


@pytest.fixture
def fake() -> Iterator[FakeProvider]:
    with FakeProvider() as fake:
        yield fake


@pytest.fixture(autouse=True)
def _no_system_cas(monkeypatch: pytest.MonkeyPatch) -> None:
    """Loading them would take most of each test's time."""
    monkeypatch.setenv("SSL_CERT_FILE", "/dev/null")


def client_of(fake: FakeProvider, **changes: Any) -> Provider:
    settings = {"issuer": fake.issuer, "client_id": CLIENT, "client_secret": SECRET, "ca": None}
    settings |= {"scopes": ("profile",), "claim": "groups"} | changes
    return Provider(OpenIdSettings(**settings), "https://vpn.example.org/openid/callback")


async def sign_in(fake: FakeProvider, client: Provider | None = None, **query: str) -> Person:
    client = client or client_of(fake)
    attempt = await client.begin()
    try:
        return await client.finish(fake.authorize(attempt.url) | query, attempt.cookie)
    except SignInFailed as error:
        assert not [each for each in (*fake.issued, SECRET, attempt.cookie) if each in str(error)]  # noqa: PT017
        raise
