"""What the portal makes of a provider's answers to a refresh."""

from urllib.parse import parse_qs, urlsplit

import pytest

from nefia.api.hub.rechecks import ProviderAnswer, Question
from nefia.portal import openid
from nefia.portal.settings import OpenIdSettings
from tests.portal.provider import DISCOVERY, SECRET
from tests.portal.signing_in import _no_system_cas, client_of, fake, sign_in

__all__ = ["_no_system_cas", "fake"]


async def refresh(fake, client=None, token="") -> ProviderAnswer:
    question = Question(7, "subject-1", token or fake.refresh_token)
    answer = await (client or client_of(fake)).refresh(question)
    assert not [it for it in (*fake.issued, SECRET, question.refresh_token) if it in answer.cause]
    return answer


@pytest.mark.parametrize(
    ("issuer", "expected"),
    [
        ("https://id.example.com", {"scope": "openid offline_access", "prompt": "consent"}),
        ("https://login.microsoftonline.com/1/v2.0", {"scope": "openid offline_access"}),
        (openid.GOOGLE, {"scope": "openid", "access_type": "offline", "prompt": "consent"}),
    ],
)
def test_only_the_setting_asks_for_offline_access(issuer, expected):
    for recheck, asked in ((60, expected), (None, {"scope": "openid"})):
        settings = OpenIdSettings(issuer=issuer, client_id="a", scopes=(), recheck=recheck)
        assert openid.access_parameters(settings) == asked


GITLAB = ["api", "read_user", "openid", "profile", "email"]
LEMONLDAP = ["openid", "profile", "email", "address", "phone"]


@pytest.mark.parametrize(
    ("supported", "configured", "is_asked"),
    [
        (GITLAB, (), False),
        (GITLAB, ("offline_access",), True),
        ([*GITLAB, "offline_access"], (), True),
        (LEMONLDAP, (), True),
        (None, (), True),
        ("openid profile", (), True),
    ],
)
async def test_offline_access_is_not_asked_of_a_provider_that_lacks_it(
    fake, supported, configured, is_asked
):
    fake.discovery["scopes_supported"] = supported
    client = client_of(fake, recheck=60, scopes=configured)
    asked = parse_qs(urlsplit((await client.begin()).url).query)
    assert ("offline_access" in asked["scope"][0], "prompt" in asked) == (is_asked, is_asked)
    assert (await sign_in(fake, client)).refresh_token


async def test_only_entra_id_gets_the_scope_and_may_blame_the_request(fake, monkeypatch):
    await refresh(fake, client_of(fake, recheck=60))
    monkeypatch.setattr(openid, "ENTRA_ID", fake.issuer)
    await refresh(fake, client_of(fake, recheck=60))
    assert [each.get("scope") for each in fake.refreshes] == [None, "openid profile offline_access"]
    for error, outcome in (("invalid_request", "failed"), ("invalid_grant", "refused")):
        fake.answers["/token"] = 400, {"error": error}
        assert (await refresh(fake)).outcome == outcome


async def test_a_client_that_is_registered_for_another_method_is_told_which_was_used(fake):
    # The provider lists both methods, but takes this client's secret only from the form.
    methods = ["client_secret_basic", "client_secret_post"]
    fake.discovery["token_endpoint_auth_methods_supported"] = methods
    assert "authenticate by client_secret_basic" in (await refresh(fake)).cause


async def test_an_outage_is_noticed_without_a_token(fake):
    assert not await client_of(fake).is_down()
    fake.answers[DISCOVERY] = 502, {}
    assert await client_of(fake).is_down()


async def test_a_refresh_gives_the_present_claims_and_the_next_token(fake):
    assert not (await sign_in(fake)).refresh_token
    token = (await sign_in(fake, client_of(fake, recheck=60))).refresh_token
    fake.claims["groups"] = ["interns"]
    answer = await refresh(fake, token=token)
    assert answer == ProviderAnswer(7, "vouched", fake.refresh_token, ("interns",))
    assert (await refresh(fake, token=token)).outcome == "refused"


@pytest.mark.parametrize(
    ("path", "status", "body", "outcome"),
    [
        ("/token", 400, {"error": "invalid_request"}, "refused"),
        ("/token", 400, {"error": "interaction_required"}, "refused"),
        ("/token", 403, {"error": "invalid_grant"}, "refused"),
        ("/token", 401, {"error": "invalid_grant"}, "refused"),
        ("/token", 403, {"error": "access_denied"}, "refused"),
        ("/token", 401, {"error": "access_denied"}, "failed"),
        ("/token", 401, {"error": "invalid_request"}, "failed"),
        ("/token", 400, {"error": "unauthorized_client"}, "failed"),
        ("/token", 403, b"<h1>Forbidden</h1>", "failed"),
        ("/token", 429, {"error": "invalid_grant"}, "failed"),
        ("/token", 500, {"error": "invalid_grant"}, "lost"),
        ("/token", 200, b'{"access_', "lost"),
        (DISCOVERY, 400, {"error": "invalid_request"}, "failed"),
        (DISCOVERY, 502, {}, "failed"),
    ],
)
async def test_only_a_word_about_the_token_is_a_refusal(fake, path, status, body, outcome):
    fake.answers[path] = status, body
    assert (await refresh(fake)).outcome == outcome


async def test_a_wrong_client_secret_is_no_refusal(fake):
    answer = await refresh(fake, client_of(fake, client_secret="wrong"))
    assert answer.outcome == "failed"
    assert "client secret" in answer.cause


async def test_only_a_request_that_was_sent_can_lose_a_token(fake, monkeypatch):
    monkeypatch.setattr(openid, "REFETCH_SECONDS", 600)
    await (client := client_of(fake)).begin()
    with monkeypatch.context() as briefly:
        briefly.setattr(openid, "REQUEST_SECONDS", 0.02)
        fake.awake.clear()
        assert (await refresh(fake, client)).outcome == "lost"
    fake.stop()
    assert (await refresh(fake, client)).outcome == "failed"


@pytest.mark.parametrize("claims", [{"sub": "other"}, {"aud": "other"}, {"groups": None}])
async def test_the_next_token_is_kept_if_the_claims_are_unusable(fake, claims):
    fake.claims |= claims
    fake.answers["/userinfo"] = 400, {"error": "invalid_request"}
    answer = await refresh(fake)
    assert (answer.outcome, answer.refresh_token) == ("failed", fake.refresh_token)


async def test_without_an_id_token_userinfo_has_the_claims(fake):
    fake.answers["/token"] = 200, {"access_token": "a"}
    fake.answers["/userinfo"] = 200, {"sub": "subject-1", "groups": ["it"]}
    assert await refresh(fake) == ProviderAnswer(7, "vouched", "", ("it",))
    fake.discovery["userinfo_endpoint"] = None
    assert (await refresh(fake)).outcome == "failed"
