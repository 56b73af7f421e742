"""Mistakes that let a visitor of the portal do more than the link or the sign-in allows."""

from tests.mutants.mistakes import Mutant

GATE = "nefia/hub/actions/gate.py"
LOCKS = "nefia/hub/peers/locks.py"
VISIT = "nefia/hub/actions/visit.py"
SERVER = "nefia/admin/server.py"
VISITORS = "nefia/state/tunnels/visitors.py"
MIDDLEWARE = "nefia/portal/middleware.py"
PEOPLE = "nefia/hub/peers/claims.py"
PASSKEYS = "nefia/state/tunnels/passkeys.py"
WEBAUTHN = "nefia/hub/people/webauthn.py"
RECEIPTS = "nefia/hub/actions/receipts.py"
IMPORT = "nefia/hub/actions/peer_import.py"
SITE = "nefia/portal/site.py"


def _without(name: str, file: str, condition: str, test: str, new: str = "False") -> Mutant:
    """Return the mutant in which `condition` never holds, or is replaced by `new`."""
    tests = (f"tests/hub/actions/test_{test}.py",)
    return Mutant(22, f"portal: {name}", file, condition, new, tests, simulated=False)


def _web(name: str, file: str, old: str, test: str, new: str = "False") -> Mutant:
    """`test` is a file and a test of tests/portal/, without their prefixes."""
    module, _, function = test.partition(" ")
    tests = (f"tests/portal/test_{module}.py::test_{function}",)
    return Mutant(22, f"portal pages: {name}", file, old, new, tests, simulated=False)


PORTAL_MUTANTS = (
    _without("any link enrols", "nefia/hub/actions/passkeys.py", "not link.may_enrol", "passkeys"),
    _without(
        "a passkey replaces another", PASSKEYS, "passkey.id in self.table.records", "passkeys"
    ),
    _without("an answer repeats", PASSKEYS, "command.challenged_ms <= passkey.used_ms", "passkeys"),
    _without("a sign-in outlives its passkey", PASSKEYS, "grant.passkey in ids", "passkeys"),
    _without(
        "any challenge works", WEBAUTHN, "not hmac.compare_digest(challenge, genuine)", "passkeys"
    ),
    _without("a passkey works at any origin", WEBAUTHN, "origin == url", "passkeys", "True"),
    _without(
        "a restore revives a passkey",
        "nefia/state/records/passkeys.py",
        "Restore.LOCAL",
        "passkeys",
        "Restore.FILL",
    ),
    _without(
        "a leaver keeps passkeys",
        "nefia/state/tunnels/people.py",
        "self.passkeys(identity)",
        "passkeys",
        "()",
    ),
    _without("ACME keys for all", "nefia/admin/actions/action.py", "not FROM_PORTAL.get()", "acme"),
    _without("an import admits the expired", IMPORT, "self._left_ms(peer) <= 0", "wg_easy"),
    _without("an invitation stays open", VISITORS, "grant.kind is GrantKind.INVITATION", "state"),
    _without("a used one adds", VISITORS, "grant.kind is GrantKind.USED_INVITATION", "state"),
    _without("the state takes a known key", VISITORS, "tunnels.knows(key)", "state"),
    _without("no limit of devices", VISITORS, "len(devices) < limit", "state", "True"),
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
        "a recovery keeps grants",
        "nefia/state/machine.py",
        "configuration.note.kind == RECOVERED",
        "state",
    ),
    _without("staff administer", GATE, "admin and visit.is_staff", "sign_ins"),
    _without("staff invite", GATE, "not is_admin(grant, portal.openid)", "sign_ins"),
    _without("another tunnel's link works", GATE, "grant.service != service", "invitations"),
    _without(
        "any issuer is believed",
        "nefia/hub/actions/grants.py",
        "grant.identity.issuer != openid.issuer",
        "sign_ins",
    ),
    _without("a file's key is taken", VISIT, "d.file_has(key)", "invitations"),
    _without(
        "routed networks are changed",
        LOCKS,
        "not all(_is_tunnel_address(each, directory) for each in networks)",
        "sign_ins",
    ),
    _without("another file's peer is changed", LOCKS, "key in it.file.by_key", "sign_ins"),
    _without(
        "the socket serves all actions",
        SERVER,
        "ACTIONS[request.action].access is not Access.PORTAL",
        "socket",
    ),
    _web(
        "any host",
        MIDDLEWARE,
        'host.removesuffix(":443" if settings.is_https else ":80") != settings.host',
        "web_guards another_host_is_refused",
    ),
    _web(
        "any origin",
        MIDDLEWARE,
        'request.headers.get("origin") != settings.url',
        "web_guards a_form_from_another_origin_is_refused",
    ),
    _web(
        "no CSRF token",
        "nefia/portal/visit.py",
        "site.signed_form(",
        "web_guards every_form_needs_the_token_of_its_sign_in_which_survives_a_failover",
        "site.form(",
    ),
    _web(
        "text is markup",
        SITE,
        "autoescape=True",
        "device_pages users_text_stays_text",
        "autoescape=False",
    ),
    _web(
        "a sibling domain's cookie",
        SITE,
        'found[1] if found else ""',
        "web_guards a_cookie_whose_name_a_sibling_domain_may_set_is_ignored",
        'request.cookies.get(self._prefix + name, "")',
    ),
    _web(
        "a planted seed",
        SITE,
        'form["seed_digest"] != _digest(seed, SEED)',
        "invitation_pages a_seed_that_the_form_has_not_brought_makes_no_key",
    ),
    _web(
        "a key is shown again",
        "nefia/portal/handout.py",
        'site.delete_cookie(response, seed_cookie(request, request.state.form["seed_digest"]))',
        "invitation_pages the_key_is_shown_once",
        "pass",
    ),
    _web(
        "any user reports for the portal",
        "nefia/services/portal.py",
        "!= os.geteuid()",
        "service another_user_cannot_report_for_it",
        "< 0",
    ),
    _web(
        "all forms share a seed's cookie",
        SITE,
        'request.path_params.get("secret", seed_digest)',
        "device_pages the_page_with_a_key_ends_only_the_seed_of_its_own_form",
        '""',
    ),
    _without(
        "no match gets the default",
        PEOPLE,
        "UNMATCHED if openid.groups else ",
        "groups",
        "",
    ),
    _web(
        "a key follows from a cookie",
        "nefia/portal/handout.py",
        "secrets.token_bytes(KEY_BYTES)",
        "invitation_pages a_logged_request_does_not_yield_the_key",
        "site.new_secret(request, form)",
    ),
    _web(
        "another tunnel's history is shown",
        "nefia/hub/actions/audit.py",
        'event.data.get("service", service) == service',
        "daily_work the_history_says_who_changed_what_in_this_tunnel",
        "True",
    ),
    _without("any browser replaces a key", RECEIPTS, "self.retry_secret", "lost_answers"),
    _without("a key is replaced without end", RECEIPTS, "number + 1", "lost_answers", "number"),
    _without(
        "a key is replaced late", RECEIPTS, "found.expires_ms - now", "lost_answers", "VALID_MS"
    ),
    _without(
        "a key in use is replaced",
        VISIT,
        "self.hubs.heard(self.tunnel, peer.name, old).latest_handshake",
        "lost_answers",
    ),
    _web(
        "any user takes the socket's place",
        "nefia/portal/server.py",
        "portal_files.require_safe_socket(path)",
        "proxy_socket a_directory_that_others_can_write_is_refused",
        "pass",
    ),
    _without(
        "either claim makes an administrator",
        PEOPLE,
        "admin_claims if",
        "groups",
        "(*claims, *admin_claims) if",
    ),
    _without(
        "a link for a new file outlasts a hand-over",
        "nefia/state/tunnels/holders.py",
        "tunnels.grants.end_replacement(peer.service, command.next_key)",
        "reissue",
    ),
    _without(
        "a lost device keeps its key",
        "nefia/hub/actions/reissuing.py",
        "request.lost and not is_retry",
        "reissue",
    ),
)
