"""Makes a device's key, and the one page that shows it.

The private key is stored nowhere. If a failover loses the page, the browser sends its form again,
and needs another key for the same device. So the form comes with a *seed*, a random cookie. A
`retry_secret` is derived from the seed, and shows the daemon that the same browser is asking.
"""

import re
import secrets
import unicodedata
from base64 import b64encode

import segno
from attrs import field, frozen
from markupsafe import Markup
from starlette.requests import Request
from starlette.responses import Response

from nefia.api.hub.access_answers import Advice
from nefia.api.hub.grants import Obstacle
from nefia.api.hub.portal import Handout
from nefia.portal import downloads, words
from nefia.portal.site import Form, Site, seed_cookie, token
from nefia.tls.tunnel_keys import KEY_BYTES, public_key_of

MAX_QR_BYTES = 1_273
"""What version 25 holds. A phone's camera cannot resolve a denser code at the page's size."""
MAX_INTERFACE_CHARACTERS = 15
_RESERVED_ON_WINDOWS = re.compile(r"con|prn|aux|nul|(com|lpt)[0-9]", re.IGNORECASE)


@frozen
class Keys:
    public: str
    private: str = field(default="", repr=False)
    """It is "" if the visitor has given a public key."""
    retry_secret: str = field(default="", repr=False)
    """Lets this browser replace the pair if its page is lost. The pair is independent of it."""

    @classmethod
    def of(cls, site: Site, request: Request, form: Form, *subject: str) -> Keys:
        """Return the form's public key, or else a new pair. Raises Invalid."""
        if form["public_key"]:
            return cls(form["public_key"])
        retry_secret = token(site.new_secret(request, form, "retry", *subject))
        key = bytearray(secrets.token_bytes(KEY_BYTES))
        # Clamped (RFC 7748), so that `wg show` prints the key that the file has.
        key[0] = key[0] & 248
        key[31] = key[31] & 127 | 64
        private = b64encode(key).decode()
        return cls(public_key_of(private), private, retry_secret)


def file_name(name: str) -> str:
    """The apps name the interface after the file, and refuse a file whose name is unfit."""
    letters = unicodedata.normalize("NFKD", name).encode("ascii", "ignore").decode()
    stem = "-".join(re.findall(r"\w+", letters))[:MAX_INTERFACE_CHARACTERS].rstrip("-")
    return f"{stem}.conf" if stem and not _RESERVED_ON_WINDOWS.fullmatch(stem) else "vpn.conf"


def qr_code(text: str) -> Markup | None:
    if len(text.encode()) > MAX_QR_BYTES:
        return None
    return Markup(segno.make_qr(text, error="L").svg_inline(omitsize=True))


def progress(
    request: Request, obstacle: Obstacle | None, *, is_connected: bool
) -> dict[str, object]:
    """Return what the page with the key says about the device. Its script keeps asking for this."""
    if obstacle:
        me = getattr(request.state, "me", None)
        tone = "warn"
        text = words.obstacle(obstacle, is_admin=bool(me and me.is_admin))
    elif is_connected:
        tone = "good"
        text = "Connected. The device is ready, and you can close this page."
    else:
        tone = ""
        text = "Waiting for the device to connect…"
    return {"connected": is_connected, "tone": tone, "text": text}


def page(
    site: Site,
    request: Request,
    handout: Handout,
    keys: Keys,
    poll: str,
    *,
    advice: tuple[Advice, ...] = (),
) -> Response:
    """The file is part of the page, since no later request could have its private key.

    The page deletes the form's seed. So a browser gets another key only if this page is lost.
    """
    text = handout.file(keys.private)
    response = site.page(
        request,
        "handout",
        handout=handout,
        text=text,
        own_key=not keys.private,
        qr=keys.private and qr_code(text),
        file=downloads.offer(file_name(handout.name), text),
        poll=poll,
        progress=progress(request, handout.obstacle, is_connected=False),
        all_advice=advice,
    )
    site.delete_cookie(response, seed_cookie(request, request.state.form["seed_digest"]))
    return response
