"""Stores the portal's ACME account and certificate. Only the portal's process talks to the CA.

The portal loads and saves its whole `AcmeState`, which is one encrypted secret in the vault. If
`nefia portal renew` wrote into that state, the portal's next save could overwrite the request. So
the command only raises a counter in a second secret. A load that finds another count there than in
the state tells the portal to renew.
"""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import trio
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.action import Done
from nefia.api.hub import acme as api
from nefia.base.errors import InvalidConfiguration, NefiaError
from nefia.base.text import format_second
from nefia.hub.actions.gate import Gate
from nefia.hub.vault import Vault
from nefia.services.portal import PortalService
from nefia.services.tenure import TenureManager

NAME = "acme/portal"
ASKED = "acme/asked"
"""The secret that counts the requests for a renewal, and for a new account."""


class AcmeActions:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._renewing = trio.Lock()

    @performs(api.PortalLoadAcme)
    async def load(self, request: api.PortalLoadAcme) -> api.AcmeState:
        async with self._vault() as vault:
            return _stored(vault)

    @performs(api.PortalSaveAcme)
    async def save(self, request: api.PortalSaveAcme) -> Done:
        async with self._gate.turn(request), self._vault() as vault:
            await vault.put(NAME, msgspec.json.encode(request.state))
        return Done()

    @performs(api.RenewPortalCertificate)
    async def renew(self, request: api.RenewPortalCertificate) -> api.RenewalAsked:
        async with self._renewing, self._vault() as vault:
            state = _stored(vault)
            renewals = state.renewals_asked + 1
            accounts = state.accounts_asked
            if request.new_account:
                accounts += 1
            await vault.put(ASKED, msgspec.json.encode((renewals, accounts)))
        has_to_wait = state.retry_after > time.time()
        return api.RenewalAsked(format_second(state.retry_after) if has_to_wait else None)

    @asynccontextmanager
    async def _vault(self) -> AsyncIterator[Vault]:
        """Open the vault. Afterwards, give the portal's status the stored state or the error."""
        portal, tunnel = self._gate.grants.portal()
        if portal.acme is None:
            raise InvalidConfiguration(
                f"{portal.name} does not get its certificate by ACME",
                hint="give it an acme: block, or replace its files; then run nefia config push",
            )
        try:
            vault = await Vault.open(self._gate.hubs, tunnel)
            yield vault
        except NefiaError as error:
            for service in self._portals():
                service.acme = replace(service.acme, error=error.message)
            raise
        for service in self._portals():
            service.acme = _stored(vault)

    def _portals(self) -> list[PortalService]:
        services = self._gate.hubs.node.services
        supervised = services.supervisor.all if isinstance(services, TenureManager) else []
        return [each.service for each in supervised if isinstance(each.service, PortalService)]


def _stored(vault: Vault) -> api.AcmeState:
    state = msgspec.json.decode(vault.get(NAME) or b"{}", type=api.AcmeState)
    renewals, accounts = msgspec.json.decode(vault.get(ASKED) or b"[0,0]", type=tuple[int, int])
    if state.renewals_asked != renewals:
        state = replace(state, renewals_asked=renewals, is_wanted=True, retry_at=0)
    if state.accounts_asked != accounts:
        state = replace(state, accounts_asked=accounts, account_key="", order_url="", order_key="")
    return state
