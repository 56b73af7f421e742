"""The actions on a portal's certificate from an ACME server.

The portal's process is the ACME client, but keeps no state. It saves each step of an order in the
cluster as an `AcmeState`, from which the portal on the next leader continues after a failover.
"""

from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

from nefia.api.action import Change, Done, Params
from nefia.api.hub.portal import PortalRequest

MAX_ERROR_CHARACTERS = 400

UnixTime: TypeAlias = Annotated[int, Meta(ge=0, le=2**37)]
Count: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class AcmeState(Params):
    """All that the next leader needs to serve the certificate, and to go on with its renewal.
    Keys and certificates are in PEM, and times in Unix seconds."""

    directory: str = ""
    """The CA to which the other fields apply."""
    host: str = ""
    """The host name to which the other fields apply."""
    account_key: str = ""
    """The private key of the account at the CA."""
    certificate: str = ""
    """The certificate's private key, and then its chain. Empty before the first one."""
    not_before: UnixTime = 0
    """When the certificate begins."""
    not_after: UnixTime = 0
    """When it expires."""
    is_wanted: bool = False
    """Whether a new certificate is wanted, whatever the age of the present one."""
    order_url: str = ""
    """The unfinished order, if there is one."""
    order_key: str = ""
    """The private key for the certificate of that order."""
    attempts: Count = 0
    """The attempts since the last success."""
    error: Annotated[str, Meta(max_length=2 * MAX_ERROR_CHARACTERS)] = ""
    """Why the last attempt has failed."""
    retry_at: UnixTime = 0
    """When the portal's own pause between two attempts ends."""
    retry_after: UnixTime = 0
    """When the pause that the CA has asked for ends."""
    renewals_asked: Count = 0
    """How many `portal_renew` requests this state reflects."""
    accounts_asked: Count = 0
    """How many of them were for a new account."""


class PortalLoadAcme(PortalRequest[AcmeState]):
    """Return what `portal_save_acme` has stored, with the effect of each later `portal_renew`."""

    action = "portal_load_acme"
    only_from_portal = True
    reads_only = True


class PortalSaveAcme(PortalRequest[Done]):
    """Replicate the ACME account and certificate, sealed with the hub's key."""

    action = "portal_save_acme"
    only_from_portal = True

    state: AcmeState
    """It replaces the stored one."""


class RenewalAsked(Struct):
    not_before: str | None
    """When the pause that the CA has asked for ends. Null if there is none."""


class RenewPortalCertificate(Change[RenewalAsked]):
    """Have the portal order a certificate by ACME now. Status shows the outcome."""

    action = "portal_renew"

    new_account: bool = False
    """Also replace the key of the account at the CA."""
