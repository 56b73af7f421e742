"""Mistakes that let a peer reach more than the access rules allow, or a user read a secret."""

from tests.mutants.mistakes import Mutant

SERVICE = "nefia/hub/service.py"
ENFORCER = "nefia/hub/access/enforcer.py"
LAYOUT = "nefia/hub/access/layout.py"
CHAINS = "nefia/hub/access/group_chains.py"
MACHINE = "nefia/state/machine.py"
READERS = "nefia/config/files/readers.py"


def _mutant(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    tests = (f"tests/hub/access/test_access_order.py::test_{test}",)
    return Mutant(29, f"access: {name}", file, old, new, tests, simulated=False)


def _unnamed(name: str, old: str, new: str, file: str = LAYOUT) -> Mutant:
    test = "members_ports_and_link_local_addresses_need_a_rule_that_names_them"
    tests = (f"tests/hub/access/test_access_tables.py::test_{test}",)
    return Mutant(29, f"access: {name}", file, old, new, tests, simulated=False)


def _restore(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    tests = (f"tests/hub/actions/test_restore.py::test_{test}",)
    return Mutant(29, f"access: a restore {name}", file, old, new, tests, simulated=False)


def _copy(name: str, file: str, old: str, new: str) -> Mutant:
    tests = ("tests/config/test_files_readers.py",)
    return Mutant(28, f"access: a copy {name}", file, old, new, tests, simulated=False)


def _policy(name: str, file: str, old: str, new: str, tests: str) -> Mutant:
    return Mutant(29, f"policy: {name}", f"nefia/{file}", old, new, (tests,), simulated=False)


_SAFEGUARDS = "hub/access/safeguards.py"
_IN_PORTAL = "hub/actions/portal_rules.py"
_RANDOM = "tests/hub/access/test_random_policies.py::test_"
_ACTIONS = "tests/hub/actions/test_access_policy.py"
_PAGES = "tests/portal/test_access_pages.py"
_LIFETIMES = "tests/hub/actions/test_deadlines.py::test_"
_ORDER = "rules_come_before_the_link_and_a_group_before_its_key"

ACCESS_MUTANTS = (
    _mutant("the link comes before the rules", SERVICE, "await self._restrict()", "pass", _ORDER),
    _mutant(
        "a key comes before its group", ENFORCER, "await self.apply(meanwhile)", "pass", _ORDER
    ),
    _mutant(
        "a key is added although nftables refuses",
        ENFORCER,
        "raise OSError(self._error)",
        "pass",
        "a_failed_change_adds_no_key_but_removes_one",
    ),
    _mutant(
        "a new member's port stays open",
        ENFORCER,
        "if self._ports is not None:",
        "if False:",
        "a_tunnel_without_rules_closes_the_ports_of_all_members",
    ),
    _mutant(
        "a late pass leaves a table",
        ENFORCER,
        "with self._turn:",
        "if True:",
        "a_pass_that_is_under_way_at_the_end_leaves_no_table",
    ),
    _unnamed("the members' ports are open", "*members, *link_local,", "*link_local,"),
    _unnamed("the link-local range is open", "*members, *link_local,", "*members,"),
    _unnamed("any rule names them", "match + accept", "match + nft.accept()", CHAINS),
    _policy(
        "the kernel ignores exceptions",
        "hub/access/group_chains.py",
        "whole - Spans.of_networks(rule.excluded)",
        "whole",
        _RANDOM + "the_kernel_passes_what_the_model_does",
    ),
    _policy(
        "what an exception leaves is named",
        "hub/access/targets.py",
        "- LINK_LOCAL_ADDRESSES",
        "- LINK_LOCAL_ADDRESSES - Spans.of_networks(rule.excluded)",
        _RANDOM + "what_an_exception_leaves_of_a_wide_rule_names_nothing",
    ),
    _policy(
        "off ignores expectations",
        _SAFEGUARDS,
        "if not after.is_restricted:",
        "if False:",
        _ACTIONS,
    ),
    _policy(
        "an unjudged policy is replaced",
        "state/tunnels/access.py",
        "if command.replaces !=",
        "if False and command.replaces !=",
        "tests/state/test_access_rules.py",
    ),
    _policy(
        "only forgets new groups", _SAFEGUARDS, "_FUTURE_GROUP, *flatten", "*flatten", _ACTIONS
    ),
    _policy("the portal has no limits", _IN_PORTAL, ", is_from_portal=True", "", _PAGES),
    _policy(
        "the portal redirects a published name",
        "hub/actions/rule_admin.py",
        "published_names.require_unchanged(survey.directory.dns, before, after)",
        "pass",
        "tests/hub/actions/test_published_names.py",
    ),
    _policy("the portal always edits", _IN_PORTAL, "not visit.portal.edit_access", "False", _PAGES),
    _policy(
        "an old preview confirms",
        _IN_PORTAL,
        "request.confirmed != preview.digest",
        "not request.confirmed",
        _PAGES,
    ),
    _policy(
        "a name weakens an expectation",
        _SAFEGUARDS,
        "bool(old_networks - new_networks)",
        "False",
        _PAGES,
    ),
    _policy(
        "the portal lifts any exception", _SAFEGUARDS, "not no_longer_excluded", "True", _PAGES
    ),
    _policy(
        "an upgrade shortens lifetimes",
        "hub/actions/lifetimes.py",
        "recorded_ms is not None and",
        "recorded_ms is None or",
        _LIFETIMES + "an_upgrade_alone_shortens_no_lifetime",
    ),
    _restore(
        "replaces the VPN",
        MACHINE,
        "if end.vpn is None:",
        "if True:",
        "a_restore_changes_no_record_of_the_vpn",
    ),
    _restore(
        "lets the cluster time overtake the expiries",
        MACHINE,
        "postponed(self.tunnels, now - self.time_ms)",
        "self.tunnels",
        "the_snapshot_of_an_older_cluster_ends_nobodys_access",
    ),
    _restore(
        "fills a cluster that has peers",
        MACHINE,
        'command.vpn == "fill" and self.tunnels.table.records',
        "False",
        "a_peer_that_is_added_during_a_fill_ends_it",
    ),
    _restore(
        "prefers the saved records",
        "nefia/state/tunnels/restores.py",
        "merged(brought, record)",
        "brought",
        "a_person_who_is_suspended_here_stays_so_after_a_fill",
    ),
    _copy("keeps its mode", "nefia/config/files/changes.py", "in narrowed(sets):", "in sets:"),
    _copy("trusts another user's directory", READERS, "one.user in (ROOT, other.user)", "True"),
    _copy("trusts another group's directory", READERS, "not one.mode & stat.S_IXGRP", "True"),
    Mutant(
        29,
        "access: the copy of a connection outlasts its device",
        "nefia/hub/connections/succession.py",
        "await self._delete(strangers)",
        "pass",
        ("tests/end_to_end/test_open_connections.py::test_a_copy_goes_with_its_device",),
        simulated=False,
    ),
)
