"""The admin actions on the peers and access rules of tunnels, which `services.tunnel` performs."""

from __future__ import annotations

from nefia.admin.actions.action import actions_of, performs
from nefia.admin.actions.context import Context
from nefia.api import access
from nefia.api.tunnels import (
    DefaultsResult,
    Imported,
    PeerFile,
    PeerPage,
    PeerResult,
    TunnelAdd,
    TunnelDisable,
    TunnelEnable,
    TunnelImport,
    TunnelList,
    TunnelRemove,
    TunnelRotate,
    TunnelSet,
    TunnelSetDefaults,
    TunnelShow,
)
from nefia.services.tunnel.access.rule_admin import RuleAdmin
from nefia.services.tunnel.hubs import Hubs
from nefia.services.tunnel.peer_admin import PeerAdmin


class TunnelActions:
    def __init__(self, context: Context, hubs: Hubs, peers: PeerAdmin) -> None:
        self._context = context
        self._peers = peers
        self._rules = RuleAdmin(context.node, hubs, context.commit)

    @performs(TunnelAdd)
    async def tunnel_add(self, request: TunnelAdd) -> PeerResult:
        return await self._peers.add(request)

    @performs(TunnelSet)
    async def tunnel_set(self, request: TunnelSet) -> PeerResult:
        return await self._peers.set(request)

    @performs(TunnelRotate)
    async def tunnel_rotate(self, request: TunnelRotate) -> PeerResult:
        return await self._peers.rotate(request)

    @performs(TunnelSetDefaults)
    async def tunnel_defaults(self, request: TunnelSetDefaults) -> DefaultsResult:
        return await self._peers.set_defaults(request)

    @performs(TunnelImport)
    async def tunnel_import(self, request: TunnelImport) -> Imported:
        return await self._peers.add_many(request)

    @performs(TunnelRemove)
    async def tunnel_remove(self, request: TunnelRemove) -> PeerResult:
        return await self._peers.remove(request)

    @performs(TunnelDisable)
    async def tunnel_disable(self, request: TunnelDisable) -> PeerResult:
        return await self._peers.set_disabled(request, is_disabled=True)

    @performs(TunnelEnable)
    async def tunnel_enable(self, request: TunnelEnable) -> PeerResult:
        return await self._peers.set_disabled(request, is_disabled=False)

    @performs(TunnelList)
    async def tunnel_list(self, request: TunnelList) -> PeerPage:
        await self._context.machine(request)
        return await self._peers.page(request)

    @performs(TunnelShow)
    async def tunnel_show(self, request: TunnelShow) -> PeerFile:
        await self._context.machine(request)
        return await self._peers.show(request)

    @performs(access.AccessShow)
    async def tunnel_access(self, request: access.AccessShow) -> access.AccessRules:
        await self._context.machine(request)
        return await self._rules.show(request)

    @performs(access.AccessAllow)
    async def tunnel_access_allow(self, request: access.AccessAllow) -> access.AccessResult:
        return await self._rules.allow(request)

    @performs(access.AccessRevoke)
    async def tunnel_access_revoke(self, request: access.AccessRevoke) -> access.AccessResult:
        return await self._rules.revoke(request)

    @performs(access.AccessSetDefault)
    async def tunnel_access_default(self, request: access.AccessSetDefault) -> access.AccessResult:
        return await self._rules.set_default(request)

    @performs(access.AccessOff)
    async def tunnel_access_off(self, request: access.AccessOff) -> access.AccessResult:
        return await self._rules.end(request)


ACTIONS = actions_of(TunnelActions)
