"""Signing in at a provider: what is accepted, what is refused, and what an outage does."""

import ssl
import time
from urllib.parse import parse_qs, urlsplit

import jwt
import pytest
import trio

from nefia.portal import openid
from nefia.portal.openid import Person, Refused, Unavailable
from tests.portal.provider import CLIENT, DISCOVERY, SECRET, FakeProvider, public_key
from tests.portal.signing_in import _no_system_cas as _no_system_cas
from tests.portal.signing_in import client_of, sign_in
from tests.portal.signing_in import fake as fake
from tests.tls.certificates import Recipe, bake, signer, write

pytestmark = pytest.mark.slow


async def test_another_process_finishes_a_sign_in(fake):
    attempt = await client_of(fake).begin()
    assert attempt.cookie not in attempt.url
    asked = parse_qs(urlsplit(attempt.url).query)
    assert (asked["scope"], asked["tenant"]) == (["openid profile"], ["1"])
    person = await client_of(fake).finish(fake.authorize(attempt.url), attempt.cookie)
    assert person == Person(fake.issuer, "subject-1", "anna", ("staff",))
    assert "/userinfo" not in fake.asked


@pytest.mark.parametrize("algorithm", ["PS256", "ES256", "EdDSA"])
async def test_a_key_is_found_among_others(fake, algorithm):
    fake.signer = algorithm
    unusable = [{}, {"kty": "oct", "k": "c2VjcmV0"}, {"kty": "RSA", "n": 1, "e": []}]
    fake.keys += [*unusable, public_key(algorithm)]
    assert (await sign_in(fake)).subject == "subject-1"


@pytest.mark.parametrize(
    ("claims", "cause"),
    [
        ({"iss": "https://other.example.org"}, "Invalid issuer"),
        ({"iss": "http"}, "Invalid issuer"),
        ({"aud": "another-client"}, "Audience doesn't match"),
        ({"aud": [CLIENT, "another-client"]}, "another client"),
        ({"azp": "another-client"}, "another client"),
        ({"exp": time.time() - 120}, "has expired"),
        ({"iat": time.time() + 86400}, "not valid yet"),
        ({"nonce": "another"}, "nonce"),
        ({"nonce": "ü"}, "nonce"),
        ({"nonce": None}, "nonce"),
        ({"sub": ""}, "subject is empty"),
        ({"sub": 7}, "Subject must be a string"),
        *(({name: None}, f'missing the "{name}"') for name in ("iss", "sub", "aud", "exp")),
        ({"groups": None, "_claim_names": {"groups": "src1"}}, "too many groups"),
    ],
    ids=lambda value: value if isinstance(value, str) else "+".join(value),
)
async def test_a_wrong_claim_is_refused(fake, claims, cause):
    fake.claims |= claims
    with pytest.raises(Refused, match=cause):
        await sign_in(fake)


async def test_several_audiences_and_a_slightly_wrong_clock_are_accepted(fake):
    fake.claims |= {"aud": ["api", CLIENT], "azp": CLIENT, "iat": time.time() + 30}
    assert (await sign_in(fake)).subject == "subject-1"


@pytest.mark.parametrize(("algorithm", "key"), [("none", None), ("HS256", SECRET * 2)])
async def test_a_token_needs_a_signature_by_a_key_pair(fake, algorithm, key):
    fake.sign = lambda claims: jwt.encode(claims, key and jwt.Key.load(key, algorithm), algorithm)
    with pytest.raises(Refused, match=f"algorithm is {algorithm}"):
        await sign_in(fake)


@pytest.mark.landing(first=1)
@pytest.mark.filterwarnings("ignore::jwt.InsecureKeyLengthWarning")
@pytest.mark.parametrize(
    ("signer", "published", "limits"),
    [
        ("RS256 forged", "RS256", {"kid": "RS256 forged"}),
        ("RS256", "RS256", {"use": "enc"}),
        ("RS256", "RS256", {"alg": "PS256"}),
        ("RS256 short", "RS256 short", {}),
    ],
)
async def test_a_token_by_another_or_an_unfit_key_is_refused(fake, signer, published, limits):
    fake.signer, fake.keys = signer, [public_key(published, **limits)]
    with pytest.raises(Refused, match="none of the provider's keys"):
        await sign_in(fake)


async def test_a_token_that_is_no_jwt_is_refused(fake):
    fake.sign = lambda _: "five.parts.as.if.encrypted"
    with pytest.raises(Refused, match="ID token is invalid"):
        await sign_in(fake)


async def test_a_wrong_callback_is_refused_before_the_code_is_used(fake):
    client = client_of(fake)
    ours, theirs = await client.begin(), await client.begin()
    query = fake.authorize(ours.url)
    for changed, cookie, cause in (
        (query, None, "began no sign-in"),
        (query, theirs.cookie, "state"),
        ({"code": query["code"]}, ours.cookie, "state"),
        (query | {"iss": "https://other.example.org"}, ours.cookie, "another issuer"),
        ({"state": query["state"], "error": "access_denied\n"}, ours.cookie, "access_denied$"),
    ):
        with pytest.raises(Refused, match=cause):
            await client.finish(changed, cookie)
    assert "/token" not in fake.asked


async def test_a_code_works_once_and_only_in_its_own_browser(fake):
    client = client_of(fake)
    stolen = fake.authorize((await client.begin()).url)["code"]
    with pytest.raises(Refused, match="invalid_grant"):
        await sign_in(fake, code=stolen)
    attempt = await client.begin()
    query = fake.authorize(attempt.url)
    await client.finish(query, attempt.cookie)
    with pytest.raises(Refused, match="invalid_grant"):
        await client.finish(query, attempt.cookie)


async def test_the_client_proves_itself_as_the_provider_wants(fake):
    with pytest.raises(Refused, match="invalid_client"):
        await sign_in(fake, client_of(fake, client_secret="wrong"))
    fake.discovery["token_endpoint_auth_methods_supported"] = ["client_secret_post"]
    await sign_in(fake)
    fake.secret = None
    await sign_in(fake, client_of(fake, client_secret=None))


@pytest.mark.parametrize(
    ("claim", "claims", "values"),
    [
        ("groups", {"groups": "sales team"}, ("sales team",)),
        ("groups", {"groups": ["a", 7, True, None, {"b": 1}]}, ("a", "7", "true")),
        ("groups", {"groups": None}, ()),
        ("urn:roles", {"urn:roles": {"vpn": {"20198": "example.org"}}}, ("vpn",)),
        ("roles", {"roles": {"a": False, "b": "no", "c": {}, "d": None}}, ()),
        ("realm_access.roles", {"realm_access": {"roles": ["vpn"]}}, ("vpn",)),
        ("realm_access.roles", {"realm_access": "vpn"}, ()),
        ("https://example.org/roles", {"https://example.org/roles": ["vpn"]}, ("vpn",)),
        ("email", {"email": "a@example.org", "email_verified": True}, ("a@example.org",)),
        ("email", {"email": "a@example.org", "email_verified": "false"}, ()),
        ("email", {"email": "a@example.org"}, ()),
    ],
)
async def test_the_values_of_a_claim(fake, claim, claims, values):
    fake.claims |= claims
    assert (await sign_in(fake, client_of(fake, claim=claim))).values == values


async def test_userinfo_supplies_only_what_the_token_lacks(fake):
    fake.claims = {}
    assert await sign_in(fake) == Person(fake.issuer, "subject-1", "subject-1", ())
    fake.userinfo |= {"name": "Anna\n" + "K" * 200, "groups": ["admins"]}
    person = await sign_in(fake)
    assert (person.name[:6], len(person.name), person.values) == ("Anna\ufffdK", 100, ("admins",))
    fake.claims = {"groups": []}
    assert (await sign_in(fake)).values == ()
    fake.userinfo["sub"] = "subject-2"
    with pytest.raises(Refused, match="another subject"):
        await sign_in(fake)


async def test_keys_are_kept_and_refetched_at_a_bounded_rate(fake, mock_clock):
    client = client_of(fake)
    await sign_in(fake, client)
    mock_clock.jump(openid.REFETCH_SECONDS)
    await sign_in(fake, client)
    assert fake.asked["/keys"] == 1
    fake.signer = "ES256"
    for _ in range(3):
        with pytest.raises(Refused):
            await sign_in(fake, client)
    assert (fake.asked["/keys"], fake.asked[DISCOVERY]) == (2, 2)

    fake.keys.append(public_key("ES256"))
    mock_clock.jump(openid.REFETCH_SECONDS)
    await sign_in(fake, client)
    fake.keys.pop()
    mock_clock.jump(openid.KEEP_SECONDS)
    with pytest.raises(Refused):
        await sign_in(fake, client)


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("path", [DISCOVERY, "/token", "/keys", "/userinfo"])
async def test_a_useless_answer_is_an_outage_that_ends(fake, mock_clock, path):
    client, fake.claims = client_of(fake), {}
    for answer, cause in (
        ((503, {}), "status 503"),
        ((302, {}), "status 302"),
        ((401, b"<html>"), "status 401"),
        ((200, b"<html>"), "malformed"),
        ((200, []), "malformed"),
        ((200, b'{"a":' + b"[" * 100_000), "malformed"),
        ((200, b" " * (openid.MAX_ANSWER_BYTES * 2)), "more than"),
    ):
        fake.answers[path] = answer
        with pytest.raises(Unavailable, match=cause):
            await sign_in(fake, client)
        mock_clock.jump(openid.REFETCH_SECONDS)
    fake.answers.clear()
    await sign_in(fake, client)


async def test_nobody_is_sent_to_a_provider_that_has_stopped(fake, mock_clock):
    client = client_of(fake)
    await client.begin()
    fake.stop()
    mock_clock.jump(openid.REFETCH_SECONDS)
    with pytest.raises(Unavailable, match=r"cannot reach discovery at .*: all attempts to connect"):
        await client.begin()


async def test_visitors_share_one_wait_for_a_provider_that_hangs(fake, mock_clock):
    async def visit() -> None:
        with pytest.raises(Unavailable, match="did not answer within 5 s"):
            await client.begin()

    client = client_of(fake)
    fake.awake.clear()
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(visit)
        while not fake.asked:
            await trio.to_thread.run_sync(time.sleep, 0.005)
        mock_clock.jump(openid.REQUEST_SECONDS)
    assert fake.asked == {DISCOVERY: 1}


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"issuer": "https://other.example.org"}, "issuer is https://other.example.org, but"),
        ({"authorization_endpoint": "javascript:alert(1)"}, "not an HTTPS URL"),
        ({"token_endpoint": "http://id.example.org/token"}, "not an HTTPS URL"),
        ({"userinfo_endpoint": "http://127.0.0.1.example.org/"}, "not an HTTPS URL"),
        ({"jwks_uri": "https://id.example.org:port/"}, "not an HTTPS URL"),
    ],
)
async def test_a_wrong_discovery_document_is_not_used(fake, changes, cause):
    fake.discovery = changes
    with pytest.raises(Unavailable, match=cause):
        await client_of(fake).begin()


async def test_https_needs_a_trusted_certificate_and_allows_no_plain_endpoint(tmp_path):
    files = write(tmp_path, bake(Recipe(addresses=("127.0.0.1",)), "provider"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    with FakeProvider(context) as fake:
        with pytest.raises(Unavailable, match="certificate verify failed"):
            await client_of(fake).begin()
        await sign_in(fake, client_of(fake, ca=files.ca.read_text()))
        fake.discovery["jwks_uri"] = fake.issuer.replace("https:", "http:")
        with pytest.raises(Unavailable, match="not an HTTPS URL"):
            await client_of(fake, ca=files.ca.read_text()).begin()


@pytest.mark.parametrize("flags", [0, ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN])
async def test_a_private_ca_is_accepted_whatever_pythons_defaults(tmp_path, monkeypatch, flags):
    def with_flags(create=ssl.create_default_context, **options):
        made = create(**options)
        made.verify_flags = flags
        return made

    monkeypatch.setattr(ssl, "create_default_context", with_flags)
    recipe = Recipe(addresses=("127.0.0.1",), signer="intermediate", names_signer=False)
    files = write(tmp_path, bake(recipe, "provider"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    with FakeProvider(context) as fake:
        await sign_in(fake, client_of(fake, ca=signer("intermediate").pem.decode()))
        with pytest.raises(Unavailable, match="certificate verify failed"):
            await client_of(fake, ca=signer("other").pem.decode()).begin()


@pytest.mark.parametrize("quoted", [f'"{SECRET}"', f"'{SECRET}'"])
async def test_quotes_around_the_secret_are_named_if_it_is_refused(fake, quoted):
    with pytest.raises(Refused, match=r"invalid_client.* is in quotes"):
        await sign_in(fake, client_of(fake, client_secret=quoted))
    fake.secret = quoted
    await sign_in(fake, client_of(fake, client_secret=quoted))


async def test_the_claim_for_administrators_is_read_apart(fake):
    client = client_of(fake, claim="hd", admins_claim="email")
    fake.claims |= {"hd": "example.org", "email": "a@example.org"}
    assert (await sign_in(fake, client)).admin_values == ()
    fake.userinfo |= {"hd": "other.example", "email": "a@example.org", "email_verified": True}
    person = await sign_in(fake, client)
    assert (person.values, person.admin_values) == (("example.org",), ("a@example.org",))
