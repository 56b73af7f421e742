"""Mistakes that let a visitor of the portal do more than the link or the sign-in allows."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

ACTIONS = "nefia/admin/actions/portal.py"
VISIT = "nefia/admin/actions/visit.py"
SERVER = "nefia/admin/server.py"
GRANTS = "nefia/state/tunnels/grants.py"
VISITORS = "nefia/state/tunnels/visitors.py"


def _without(name: str, file: str, condition: str, test: str) -> Mutant:
    """Return the mutant in which `condition` never holds."""
    tests = (f"tests/grants/test_{test}.py",)
    return Mutant(22, f"portal: {name}", file, condition, "False", tests, simulated=False)


PORTAL_MUTANTS = (
    _without("an invitation stays open", VISITORS, "grant.kind is GrantKind.INVITATION", "state"),
    _without("a used one adds", VISITORS, "grant.kind is GrantKind.USED_INVITATION", "state"),
    _without("the state takes a known key", VISITORS, "tunnels.knows(key)", "state"),
    _without("no limit of devices", VISITORS, "len(devices) >= limit", "state"),
    _without("the state lets others in", VISITORS, "peer not in self.devices(grant)", "state"),
    _without(
        "networks that were routed meanwhile are changed",
        VISITORS,
        "(peer.allowed_ips if peer else ()) != command.allowed_ips",
        "state",
    ),
    _without(
        "staff remove a disabled device",
        VISITORS,
        "command.is_staff and key in self.tunnels.disabled.records",
        "state",
    ),
    _without(
        "a new device replaces a disabled one",
        VISITORS,
        "each.public_key in self.tunnels.disabled.records",
        "devices",
    ),
    _without("a sign-in undoes a group", VISITORS, "profile.is_group_fixed", "devices"),
    _without("a sign-in undoes an expiry", VISITORS, "profile.is_expiry_fixed", "devices"),
    _without(
        "sign-ins pile up", GRANTS, "len(hashes := self._pools.get(pool, ())) >= most", "sign_ins"
    ),
    _without(
        "a recovery keeps grants",
        "nefia/state/machine.py",
        "configuration.note.kind == RECOVERED",
        "state",
    ),
    _without("staff administer", ACTIONS, "admin and visit.is_staff", "sign_ins"),
    _without("staff invite", ACTIONS, "not is_admin(grant, portal.openid)", "sign_ins"),
    _without("another tunnel's link works", ACTIONS, "grant.service != service", "invitations"),
    _without(
        "any issuer is believed",
        "nefia/admin/actions/grants.py",
        "grant.identity.issuer != openid.issuer",
        "sign_ins",
    ),
    _without("a file's key is taken", VISIT, "d.file_has(key)", "invitations"),
    _without(
        "routed networks are changed",
        VISIT,
        "not all(map(self._is_tunnel_address, networks))",
        "sign_ins",
    ),
    _without("another file's peer is changed", VISIT, "key in o.file.by_key", "sign_ins"),
    _without(
        "the socket serves all actions",
        SERVER,
        "ACTIONS[request.action].access is not Access.PORTAL",
        "socket",
    ),
    _without("its lines are long", SERVER, "len(line) > PORTAL_LINE_BYTES", "socket"),
)
