"""The actions around a change of the portal's OpenID provider.

A person is identified by the provider's issuer and a subject. After a change of provider, somebody
who was suspended would therefore sign in as a new person. The two previews tell `nefia config push`
whom new settings affect, and `PersonMove` gives an existing person the new identity.
"""

from msgspec import Struct

from nefia.api.action import Change, Read, ReadResult
from nefia.api.hub.access import DryRun
from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.grants import PersonName
from nefia.api.losses import Accept
from nefia.api.values import Duration


class LeftBehind(ReadResult):
    """The people whom a change of the `openid` settings would affect."""

    restricted: str
    """The first people of another issuer who are suspended, or have a group, an expiry or a device
    limit, each with their id. These restrictions do not apply when they sign in at the new
    issuer."""
    restricted_count: int
    """The number of all of them."""
    without_token: str
    """The first people whose refresh token would stop counting, each with their id."""
    without_token_count: int
    """The number of all of them."""


class ProviderPreview(Read[LeftBehind]):
    """List the people whose restrictions or refresh tokens would no longer apply with these
    `openid` settings."""

    action = "provider_preview"

    issuer: PersonName
    """The future `issuer`."""
    client_id: PersonName
    """The future `client_id`."""
    rechecks: bool = True
    """`recheck` will be set."""


class EndingEarlier(ReadResult):
    """The devices that have more time left than a shorter `openid.lifetime`."""

    devices: str
    """The first of their names."""
    count: int
    """The number of all of them. It is 0 unless the lifetime is shorter than the present one."""
    are_bound: bool
    """False if they keep their expiry, because the tunnel has not yet run with nefia 0.7 or later
    on all members."""


class LifetimePreview(Read[EndingEarlier]):
    """List the devices that would end earlier with this `openid.lifetime`."""

    action = "lifetime_preview"

    lifetime: Duration
    """The future `lifetime`."""


class Moved(Struct):
    """A person with a new identity."""

    id: str
    """The person's new id."""
    in_effect: bool
    """If false, the change is committed, but a hub is down or has not applied it yet."""
    regroupings: Regroupings = ()


class PersonMove(Change[Moved]):
    """Give a person another issuer or subject. Their devices, invitations, suspension and
    restrictions follow, and nobody can sign in with the former identity. If the new identity is
    known already, the stricter restrictions apply, and two different groups are a `conflict`. Such
    a move is the loss `separate_person`."""

    action = "person_move"

    issuer: PersonName
    """The person's present issuer."""
    subject: PersonName
    """The person's present subject."""
    new_issuer: PersonName
    """The issuer from now on."""
    new_subject: PersonName
    """The person's subject there."""
    dry_run: DryRun = False
    accept: Accept = ()
