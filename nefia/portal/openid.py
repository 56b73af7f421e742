"""Signs people in at an OpenID Connect provider, by the authorization code flow with PKCE.

A sign-in in progress is one random secret in the browser's cookie. Its state, nonce and PKCE
verifier are derived from that secret, so the portal of the next leader can finish it.

The portal starts without asking the provider, so its outage keeps nothing else from working.
"""

import math
import secrets
from base64 import urlsafe_b64encode
from collections.abc import Awaitable, Callable, Mapping, Sequence
from hashlib import sha256
from http.cookiejar import CookieJar, DefaultCookiePolicy
from typing import Annotated, Any, Literal
from urllib.parse import quote

import httpx2
import jwt
import msgspec
import trio
from msgspec import Meta, Struct

from nefia import __version__
from nefia.api.hub.portal import MAX_TOKEN_CHARACTERS
from nefia.api.hub.rechecks import ProviderAnswer, Question
from nefia.base.text import ip_of, printable
from nefia.portal.settings import OpenIdSettings
from nefia.tls.https import client_context

Claims = dict[str, Any]
"""A JSON object of the provider's, whose keys its administrator chooses."""

REQUEST_SECONDS = 5.0
MAX_ANSWER_BYTES = 256 << 10
MAX_CONNECTIONS = 8
KEEP_SECONDS = 3600.0
"""How long the provider's endpoints and keys are used, and so how long a withdrawn key works."""
REFETCH_SECONDS = 5.0
"""Neither is fetched more often than this, whatever visitors and tokens ask for."""
CLOCK_SKEW_SECONDS = 60
MAX_NAME_CHARACTERS = 100
MAX_CAUSE_CHARACTERS = 300

ALGORITHMS = (
    "RS256",
    "RS384",
    "RS512",
    "PS256",
    "PS384",
    "PS512",
    "ES256",
    "ES384",
    "ES512",
    "EdDSA",
)
"""Only signatures by a public key count. That excludes `none` and the HMACs."""
NAME_CLAIMS = ("preferred_username", "email", "name")
GOOGLE = "https://accounts.google.com"
ENTRA_ID = "https://login.microsoftonline."
FORMER_ISSUERS = {GOOGLE: ("accounts.google.com",)}
"""Google documents that its ID tokens may carry either spelling."""
TOKEN_REFUSALS = ("invalid_grant", "invalid_request", "access_denied", "interaction_required")
"""The errors that concern a person. Dex and LemonLDAP::NG give the second for a revoked token,
and Entra ID the last for somebody whom Conditional Access stops."""
OFFLINE_ACCESS = "offline_access"
LEMONLDAP_SCOPES = ("openid", "profile", "email", "address", "phone")
"""LemonLDAP::NG always lists exactly these, although it needs `offline_access`."""


class SignInFailed(Exception):
    """The message gives the cause for the log. It never quotes a code, token or secret."""

    def __init__(self, cause: str, *, code: str = "", in_doubt: bool = False) -> None:
        super().__init__(cause)
        self.code = code
        """The provider's `error`, if it gave one."""
        self.in_doubt = in_doubt
        """The provider may have performed the request."""


class Refused(SignInFailed):
    """The provider or the browser gave an answer that signs nobody in."""


class Unavailable(SignInFailed):
    """The provider gave no usable answer."""


class Attempt(Struct, frozen=True):
    """A sign-in that has begun. The browser keeps `cookie` and goes to `url`."""

    url: str
    cookie: str


class Person(Struct, frozen=True):
    """Somebody whom the provider vouches for. `values` are those of the configured claim."""

    issuer: str
    subject: str
    name: str
    values: tuple[str, ...]
    admin_values: tuple[str, ...] = ()
    """The values of `admins_claim`."""
    refresh_token: str = ""


class _Endpoints(Struct, frozen=True):
    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str | None = None
    token_endpoint_auth_methods_supported: tuple[str, ...] | None = None
    scopes_supported: Any = None
    """A malformed list must not stop a provider that works otherwise."""


class _KeySet(Struct, frozen=True):
    keys: tuple[Claims, ...] = ()


class _Tokens(Struct, frozen=True):
    access_token: Annotated[str, Meta(pattern=r"\A[!-~]+\Z")]
    id_token: str | None = None
    refresh_token: str | None = None

    @property
    def to_keep(self) -> str:
        token = self.refresh_token or ""
        return token if token.isascii() and len(token) <= MAX_TOKEN_CHARACTERS else ""


class _Error(Struct, frozen=True):
    """The description is left out, because some providers quote the code or the secret in it."""

    error: str


class _Cached[T]:
    """A document of the provider's. A failure to fetch it is kept for `REFETCH_SECONDS`."""

    def __init__(self, fetch: Callable[[], Awaitable[T]]) -> None:
        self._fetch = fetch
        self._lock = trio.Lock()
        self._last: T | str = "not fetched yet"
        self._fetched_at = -math.inf

    async def get(self, max_age_seconds: float) -> T:
        async with self._lock:
            limit = REFETCH_SECONDS if isinstance(self._last, str) else max_age_seconds
            if trio.current_time() - self._fetched_at >= limit:
                try:
                    self._last = await self._fetch()
                except SignInFailed as error:
                    self._last = str(error)
                self._fetched_at = trio.current_time()
        if isinstance(self._last, str):
            raise Unavailable(self._last)
        return self._last


class Provider:
    """The configured provider. `begin` and `finish` raise SignInFailed."""

    def __init__(self, settings: OpenIdSettings, redirect_uri: str) -> None:
        self._settings = settings
        self._redirect_uri = redirect_uri
        self._endpoints = _Cached(self._discover)
        self._keys = _Cached(self._fetch_keys)
        self._is_local = settings.issuer.startswith("http:")
        self._client = httpx2.AsyncClient(
            verify=client_context(settings.ca),
            trust_env=not self._is_local,  # A proxy would read the tokens of plain HTTP.
            timeout=None,
            limits=httpx2.Limits(max_connections=MAX_CONNECTIONS, max_keepalive_connections=0),
            cookies=CookieJar(DefaultCookiePolicy(allowed_domains=())),
            headers={
                "Accept": "application/json",
                "Accept-Encoding": "identity",
                "User-Agent": f"nefia/{__version__}",
            },
        )

    async def begin(self) -> Attempt:
        # A recent answer shows that the provider is up, so the visitor is not sent to a dead site.
        endpoints = await self._endpoints.get(REFETCH_SECONDS)
        cookie = secrets.token_urlsafe(32)
        parameters = {
            "response_type": "code",
            "client_id": self._settings.client_id,
            "redirect_uri": self._redirect_uri,
            **access_parameters(self._settings, endpoints.scopes_supported),
            "state": _derive("state", cookie),
            "nonce": _derive("nonce", cookie),
            "code_challenge": _digest(_derive("verifier", cookie)),
            "code_challenge_method": "S256",
        }
        url = httpx2.URL(endpoints.authorization_endpoint).copy_merge_params(parameters)
        return Attempt(str(url), cookie)

    async def finish(self, query: Mapping[str, str], cookie: str | None) -> Person:
        """Return who signed in. `query` is what the provider sent the browser back with."""
        if not cookie:
            raise Refused("this browser began no sign-in, or took too long")
        if not _equal(query.get("state"), _derive("state", cookie)):
            raise Refused("the state is not that of this browser's latest sign-in")
        if query.get("iss", self._settings.issuer) != self._settings.issuer:
            raise Refused(f"the answer is from another issuer, {printable(query['iss'])}")
        if "code" not in query:
            said = f"{query.get('error', 'nothing')} {query.get('error_description', '')}".strip()
            raise Refused(f"the provider answered {printable(said, MAX_CAUSE_CHARACTERS)}")
        endpoints = await self._endpoints.get(KEEP_SECONDS)
        tokens = await self._redeem(
            endpoints,
            grant_type="authorization_code",
            code=query["code"],
            redirect_uri=self._redirect_uri,
            code_verifier=_derive("verifier", cookie),
        )
        if not tokens.id_token:
            raise Unavailable("the answer of the token endpoint is malformed: it has no id_token")
        claims = await self._verify(tokens.id_token)
        if not _equal(claims.get("nonce"), _derive("nonce", cookie)):
            raise Refused("the ID token's nonce is not that of this sign-in")
        return await self._person(claims, endpoints.userinfo_endpoint, tokens)

    async def is_down(self) -> bool:
        try:
            await self._endpoints.get(REFETCH_SECONDS)
        except SignInFailed:
            return True
        return False

    async def refresh(self, question: Question) -> ProviderAnswer:
        """Ask what the provider says of a person now."""
        form = {"grant_type": "refresh_token", "refresh_token": question.refresh_token}
        is_entra_id = self._settings.issuer.startswith(ENTRA_ID)
        if is_entra_id:
            # Without it, Entra ID may answer invalid_request (AADSTS90009). Others get none, since
            # they would refuse a scope that was configured after the person's sign-in.
            form["scope"] = access_parameters(self._settings)["scope"]
        try:
            # A recent answer shows that the provider is up, so no token is lost in a dead site.
            endpoints = await self._endpoints.get(REFETCH_SECONDS)
            tokens = await self._redeem(endpoints, **form)
        except SignInFailed as error:
            blames_request = is_entra_id and error.code == "invalid_request"
            if error.code in TOKEN_REFUSALS and not blames_request:
                return ProviderAnswer(question.number, "refused")
            outcome: Literal["lost", "failed"] = "lost" if error.in_doubt else "failed"
            return ProviderAnswer(question.number, outcome, cause=str(error))
        try:
            person = await self._refreshed(question.subject, endpoints.userinfo_endpoint, tokens)
        except SignInFailed as error:
            return ProviderAnswer(question.number, "failed", tokens.to_keep, cause=str(error))
        values = person.values, person.admin_values
        return ProviderAnswer(question.number, "vouched", tokens.to_keep, *values)

    async def _refreshed(self, subject: str, userinfo: str | None, tokens: _Tokens) -> Person:
        """A refresh need not yield an ID token (OpenID Connect Core, section 12.2)."""
        if not (tokens.id_token or userinfo):
            raise Unavailable("the provider sent no ID token, and has no userinfo endpoint")
        claims = await self._verify(tokens.id_token) if tokens.id_token else {"sub": subject}
        if claims["sub"] != subject:
            raise Refused("the ID token describes another subject than the sign-in")
        return await self._person(claims, userinfo, tokens)

    async def _person(self, claims: Claims, userinfo: str | None, tokens: _Tokens) -> Person:
        """Read the ID token's claims, and ask the `userinfo` endpoint for those that it lacks."""
        wanted = self._settings.claim, self._settings.admins_claim
        found = {each: _values(claims, each) for each in wanted if each}
        name = _name(claims)
        if userinfo and None in (*found.values(), name):
            # An outage here fails the sign-in. Going on would take the person's groups away.
            bearer = {"Authorization": f"Bearer {tokens.access_token}"}
            more = await self._ask(Claims, "userinfo", userinfo, headers=bearer)
            if more.get("sub") != claims["sub"]:
                raise Refused("userinfo describes another subject than the ID token")
            found |= {each: _values(more, each) for each in found if found[each] is None}
            name = name or _name(more)
        shown = printable(name or claims["sub"], MAX_NAME_CHARACTERS - len("..."))
        values, admin_values = (found.get(each) or () for each in wanted)
        token = tokens.to_keep if self._settings.recheck else ""
        return Person(self._settings.issuer, claims["sub"], shown, values, admin_values, token)

    async def _discover(self) -> _Endpoints:
        issuer = self._settings.issuer
        url = f"{issuer.removesuffix('/')}/.well-known/openid-configuration"
        found = await self._ask(_Endpoints, f"discovery at {url}", url)
        if found.issuer != issuer:
            theirs = printable(found.issuer, MAX_CAUSE_CHARACTERS)
            raise Unavailable(f"the provider's issuer is {theirs}, but {issuer} is configured")
        urls = found.authorization_endpoint, found.token_endpoint, found.jwks_uri
        for url in (*urls, found.userinfo_endpoint or issuer):
            if not self._is_protected(url):
                raise Unavailable(f"the provider's endpoint {printable(url)} is not an HTTPS URL")
        return found

    def _is_protected(self, text: str) -> bool:
        try:
            url = httpx2.URL(text)
            ip = ip_of(url.host)
        except httpx2.InvalidURL, ValueError:
            return False
        if url.scheme == "http" and self._is_local:
            return ip.is_loopback if ip else url.host == "localhost"
        return url.scheme == "https"

    async def _fetch_keys(self) -> _KeySet:
        endpoints = await self._endpoints.get(KEEP_SECONDS)
        return await self._ask(_KeySet, "the key set", endpoints.jwks_uri)

    async def _redeem(self, endpoints: _Endpoints, **form: str) -> _Tokens:
        client = self._settings.client_id
        secret = self._settings.client_secret
        methods = endpoints.token_endpoint_auth_methods_supported
        auth = None
        if secret is None:
            form["client_id"] = client
        elif not methods or "client_secret_basic" in methods:
            auth = (quote(client, safe=""), quote(secret, safe=""))  # RFC 6749, section 2.3.1
        else:
            form |= {"client_id": client, "client_secret": secret}
        url = endpoints.token_endpoint
        try:
            return await self._ask(_Tokens, "the token endpoint", url, "POST", data=form, auth=auth)
        except Refused as error:
            hints = [str(error)]
            if error.code == "invalid_client":
                method = "client_secret_basic" if auth else "client_secret_post"
                hints.append(
                    "check client_id and the client secret, and that the provider lets this client "
                    f"authenticate by {'none' if secret is None else method}"
                )
            # The quotes may belong to the secret, so only a refusal makes them suspect.
            if secret and secret[0] == secret[-1] and secret[0] in "\"'":
                hints.append(
                    "the client secret is in quotes, as echo on Windows saves it, so remove them "
                    "from client_secret_file unless they are part of it"
                )
            raise Refused("; ".join(hints), code=error.code) from None

    async def _verify(self, token: str) -> Claims:
        """Return the claims of an ID token that the provider issued for this client."""
        issuer = self._settings.issuer
        client = self._settings.client_id
        try:
            algorithm = jwt.get_unverified_header(token).get("alg")
            if algorithm not in ALGORITHMS:
                raise Refused(
                    f"the ID token's algorithm is {printable(str(algorithm))}; have the provider "
                    "sign with a key pair, such as by RS256"
                )
            key = _signer(token, algorithm, await self._keys.get(KEEP_SECONDS))
            if key is None:  # The provider may have a new key.
                key = _signer(token, algorithm, await self._keys.get(REFETCH_SECONDS))
            if key is None:
                raise Refused("the ID token's signature is by none of the provider's keys")
            claims = jwt.decode(
                token,
                key,
                ALGORITHMS,
                options={"require": ["iss", "sub", "aud", "exp", "iat"]},
                issuer=(issuer, *FORMER_ISSUERS.get(issuer, ())),
                audience=client,
                leeway=CLOCK_SKEW_SECONDS,
            )
        except (jwt.ExpiredSignatureError, jwt.ImmatureSignatureError) as error:
            raise Refused(
                "the ID token has expired or is not valid yet; compare this node's clock with "
                "the provider's"
            ) from error
        except jwt.PyJWTError as error:
            raise Refused(f"the ID token is invalid: {printable(str(error))}") from error
        if not _is_issued_to(client, claims):
            raise Refused("the ID token was issued to another client (azp)")
        if not claims["sub"]:
            raise Refused("the ID token's subject is empty")
        return claims

    async def _ask[T](
        self, kind: type[T], what: str, url: str, method: str = "GET", **options: Any
    ) -> T:
        """Return the provider's JSON answer. `what` names the endpoint in errors."""
        body = bytearray()
        try:
            with trio.move_on_after(REQUEST_SECONDS) as asking:
                async with self._client.stream(method, url, **options) as response:
                    # Raw bytes, because a small compressed body could fill the memory.
                    async for chunk in response.aiter_raw():
                        body += chunk
                        if len(body) > MAX_ANSWER_BYTES:
                            asking.cancel()  # A break would leave httpx2's generators open.
        except (httpx2.HTTPError, httpx2.InvalidURL, OSError) as error:
            was_sent = not isinstance(error, httpx2.ConnectError)
            cause = f"cannot reach {what}: {_describe(error)}"
            raise Unavailable(cause, in_doubt=was_sent) from error
        if len(body) > MAX_ANSWER_BYTES:
            raise Unavailable(
                f"{what} answered with more than {MAX_ANSWER_BYTES} bytes", in_doubt=True
            )
        if asking.cancelled_caught:
            raise Unavailable(f"{what} did not answer within {REQUEST_SECONDS:g} s", in_doubt=True)
        try:
            if response.status_code == 200:
                return msgspec.json.decode(body, type=kind)
            if response.status_code in (400, 401, 403):
                said = msgspec.json.decode(body, type=_Error).error
                code = said
                # 401 concerns the client (RFC 6749, section 5.2). Auth0 calls it access_denied.
                if response.status_code == 401 and method == "POST" and said != "invalid_grant":
                    code = "invalid_client"
                raise Refused(f"{what} answered {printable(said)}", code=code)
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            if response.status_code == 200:
                cause = f"the answer of {what} is malformed: {error}"
                raise Unavailable(cause, in_doubt=True) from error
        cause = f"{what} answered with the status {response.status_code}"
        raise Unavailable(cause, in_doubt=response.is_server_error)


def access_parameters(settings: OpenIdSettings, supported: object = None) -> dict[str, str]:
    """Return what a sign-in asks for. `supported` is the provider's list of scopes, if any."""
    scopes = ["openid", *settings.scopes]
    more = {}
    if settings.recheck:
        if settings.issuer == GOOGLE:
            more["access_type"] = "offline"  # It does not know the scope.
        elif _may_know_offline_access(supported):
            scopes.append(OFFLINE_ACCESS)
        # OpenID Connect Core, section 11, requires this. Entra ID does not, and would stop
        # everybody in a tenant where only administrators may consent.
        is_offline = OFFLINE_ACCESS in scopes or settings.issuer == GOOGLE
        if is_offline and not settings.issuer.startswith(ENTRA_ID):
            more["prompt"] = "consent"
    return {"scope": " ".join(dict.fromkeys(scopes)), **more}


def _may_know_offline_access(supported: object) -> bool:
    """GitLab refuses a sign-in with that scope, and gives a refresh token without it."""
    if not isinstance(supported, list) or not supported:
        return True
    return OFFLINE_ACCESS in supported or tuple(supported) == LEMONLDAP_SCOPES


def _describe(error: BaseException) -> str:
    """Return the words of the system or of TLS. Other errors may quote what was sent."""
    found = type(error).__name__
    cause = error.__cause__ or error.__context__
    while cause is not None:
        if isinstance(cause, OSError):
            found = str(cause)
        cause = cause.__cause__ or cause.__context__
    return found


def _digest(text: str) -> str:
    return urlsafe_b64encode(sha256(text.encode()).digest()).decode().rstrip("=")


def _derive(purpose: str, cookie: str) -> str:
    return _digest(f"{purpose} {cookie}")


def _equal(theirs: object, ours: str) -> bool:
    return isinstance(theirs, str) and theirs.isascii() and secrets.compare_digest(theirs, ours)


def _is_issued_to(client: str, claims: Claims) -> bool:
    """A token with several audiences has to name the client as its authorized party (`azp`)."""
    if "azp" in claims:
        return bool(claims["azp"] == client)
    return claims["aud"] in (client, [client])


def _signer(token: str, algorithm: str, published: _KeySet) -> jwt.PyJWK | None:
    """Return the key that signed the token. Each is tried, since key ids are optional."""
    for each in published.keys:
        if each.get("use", "sig") == "sig" and each.get("alg", algorithm) == algorithm:
            try:
                key = jwt.PyJWK(each, algorithm)
                jwt.PyJWS().decode(token, key, ALGORITHMS, {"enforce_minimum_key_length": True})
            except jwt.PyJWTError, TypeError, ValueError:
                continue
            return key
    return None


def _name(claims: Claims) -> str | None:
    names = (claims.get(claim) for claim in NAME_CLAIMS)
    return next((name for name in names if isinstance(name, str) and name.strip()), None)


def _values(claims: Claims, claim: str) -> tuple[str, ...] | None:
    """Return the claim's values, or None if it is missing."""
    if claim == "email" and claims.get("email_verified") is not True:
        return None  # At many providers people can enter any address.
    # A claim's own name may have dots, as a URL does.
    found = claims[claim] if claim in claims else _nested(claims, claim.split("."))
    if found is None:
        if _nested(claims, ("_claim_names", claim)):
            raise Refused(
                f"the provider left out the claim {claim}, as it does for a member of too many "
                "groups; have it send only this application's groups, or use roles"
            )
        return None
    if isinstance(found, dict):
        # Zitadel maps each role to the organizations that grant it. {"admin": false} is no role.
        return tuple(role for role, grants in found.items() if grants and isinstance(grants, dict))
    values = found if isinstance(found, list) else [found]
    return tuple(
        each if isinstance(each, str) else msgspec.json.encode(each).decode()
        for each in values
        if isinstance(each, str | int)
    )


def _nested(value: object, path: Sequence[str]) -> object:
    for key in path:
        value = value.get(key) if isinstance(value, dict) else None
    return value
