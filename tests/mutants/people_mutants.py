"""Each undoes one fix of a person's rights. The one property test has to notice most of them."""

from tests.mutants.mistakes import Mutant

RULE = "nefia/state/tunnels/rule.py"
PEOPLE = "nefia/state/tunnels/people.py"
HOLDERS = "nefia/state/tunnels/holders.py"
VISITORS = "nefia/state/tunnels/visitors.py"
CLAIMS = "nefia/hub/peers/claims.py"
PROVIDER = "nefia/hub/actions/provider.py"
GRANTS = "nefia/hub/actions/grants.py"
ADMIN = "nefia/hub/actions/person_admin.py"
ADMISSION = "nefia/hub/peers/admission.py"
TEST = "tests/hub/actions/test_entitlement.py::test_access_is_what_was_last_granted"


def _mutant(name: str, file: str, old: str, new: str = "False") -> Mutant:
    return Mutant(29, f"people: {name}", file, old, new, (TEST,), simulated=False)


def _of_lists(name: str, file: str, old: str, test: str, new: str = "False") -> Mutant:
    return Mutant(29, f"lists of people: {name}", file, old, new, (test,), simulated=False)


PEOPLE_MUTANTS = (
    _mutant("nobody is suspended", RULE, "person.is_suspended"),
    _mutant("nobody expires", RULE, "0 < person.expires_ms <= now"),
    _mutant("a refused person stays", RULE, "person.is_refused"),
    _mutant("a device escapes the group", RULE, "if person.group:", "if False:"),
    _mutant("a recheck changes no group", RULE, "if claimed is None:", "if True:"),
    _mutant("a lost group is the default", RULE, "LOST if profile.has_lost_group else ", ""),
    _mutant("a key leaves its person", HOLDERS, "if not command.rotation:", "if False:"),
    _mutant("a spare gets the default", HOLDERS, "to is None,", "False,"),
    _mutant("a second group is accepted", HOLDERS, 'asked not in ("", group)'),
    _mutant("a guest's other device changes its group", HOLDERS, "it != asked and name != but"),
    _mutant("staff get a router", HOLDERS, "not all(map(is_host, allowed_ips))"),
    _mutant("no limit binds", RULE, "person.device_limit is None", "True"),
    _mutant("an invitation outlasts its sponsor", RULE, "grant.people", "grant.people[:1]"),
    _mutant("the hub ignores people", ADMISSION, "p.identity in out"),
    _mutant(
        "a hook admits a suspended person",
        ADMISSION,
        "removed, self.barred",
        "removed, self.disabled",
    ),
    _mutant("the portal ignores people", GRANTS, "not rule.counts(", "False and rule.counts("),
    _mutant("a push ends no sign-in", GRANTS, "claims.admit(grant.claims, openid)", "True"),
    _mutant("secrets return at a resume", PEOPLE, "if command.is_suspended:", "if False:"),
    _mutant("a removal revokes no key", PEOPLE, "command.removes_devices"),
    _mutant(
        "a sign-in resumes", PEOPLE, "is_refused=False", "is_refused=False, is_suspended=False"
    ),
    _mutant("a refusal ends no sign-in", PEOPLE, "grants.remove(sign_in.hash)", "pass"),
    _mutant("a recheck changes no role", PEOPLE, "claims=command.claims", "claims=sign_in.claims"),
    _mutant(
        "a refused sign-in changes nothing",
        PROVIDER,
        "await self.refuse(who)\n            return ()",
        "return ()",
    ),
    _mutant("a guest is nobody", VISITORS, "identity=grant.holder", "identity=None"),
    _mutant("one lifts one's own limits", ADMIN, "person.identity == visit.grant.holder"),
    _mutant(
        "no match gets the default",
        CLAIMS,
        "UNMATCHED if openid.groups else ",
        "",
    ),
    _of_lists(
        "no steps are rehearsed",
        "nefia/state/tunnels/together.py",
        "if len(steps) > 1:",
        "tests/state/test_together.py",
        "return take(tunnels, steps, now)\n    if False:",
    ),
    _of_lists(
        "a form has no request id",
        "nefia/portal/visit.py",
        'self.form["form_id"]',
        "tests/portal/test_changes_of_many.py",
    ),
    _of_lists(
        "a row in doubt is invited",
        "nefia/hub/actions/inviting.py",
        "request.guests[at].is_namesake",
        "tests/portal/test_same_person.py::test_two_rows_of_one_list_are_compared_too",
        "True",
    ),
    _of_lists(
        "a deleted leaver is forgotten",
        PEOPLE,
        ' and rule.standing(person, now) == "active":',
        "tests/portal/test_renaming_people.py::test_a_leaver_stays_refused_under_each_name",
        ":",
    ),
    _of_lists(
        "a former name is free",
        "nefia/state/records/people.py",
        "self.name, *self.former_names}",
        "tests/portal/test_renaming_people.py::test_a_leaver_stays_refused_under_each_name",
        "self.name}",
    ),
)
