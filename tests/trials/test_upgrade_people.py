"""A company upgrades its hubs while people are signed in, and then dismisses some of them."""

from contextlib import ExitStack

from nefia.state.codec import FEATURES
from tests.hub.actions.authenticator import Authenticator
from tests.lab import faults
from tests.lab.hosts import needs
from tests.lab.tunnels import needs_wireguard
from tests.trials.lemonldap import LemonLdap
from tests.trials.portal_company import NAME, SERVER, SSH, WEB, PortalCompany, company_at
from tests.trials.portal_visitor import Visitor
from tests.waiting import at_leisure

pytestmark = [needs_wireguard, needs("nginx", "plackup")]

RECHECK_SECONDS = 20
EVERYTHING = {WEB, SSH}
"""The ports of the server that the tunnel's default opens."""
OF_STAFF = {WEB}


def hire(company: PortalCompany, provider: LemonLdap, account, *groups):
    provider.admit(account, *groups)
    visitor = Visitor(company)
    assert visitor.sign_in(account).status == 200
    return visitor


def upgrade(company: PortalCompany):
    """Stop all hubs, since these releases cannot run beside today's."""
    with ExitStack() as stopped:
        for hub in company.site.machines:
            stopped.enter_context(faults.stop(hub))
            hub.release = None
    company.cluster.wait_healthy()
    at_leisure(lambda: company.hub().status()["feature_level"] == FEATURES, "the level rises")


def check(company: PortalCompany, files, kept_out):
    """Check that these devices do not reach the server, and that all others do."""
    check_reach(company, files, {name: set() if name in kept_out else EVERYTHING for name in files})


def devices(company):
    """Return the peers by their names, without the id that the portal appends."""
    return {name.partition("@")[0]: peer for name, peer in company.peers().items()}


def invite(company, name, *options):
    """Use a new invitation, and return the device's file."""
    whose = () if "--person" in options else ("--owner", name)
    link = company.nefia("tunnel", "invite", name, *whose, *options).strip()
    return Visitor(company).submit(link).file


def check_reach(company, files, expected):
    """Check that each device reaches exactly these ports of the server."""
    company.cluster.wait_equal()
    for name, ports in expected.items():
        company.connect_phone(files[name])
        for port in ports:
            at_leisure(lambda port=port: company.phone_reaches(port), f"{name} reaches {port}")
        for port in EVERYTHING - ports:
            assert not any(company.phone_reaches(port) for _ in range(2)), (name, port)


def remarks(company, prefix):
    """Return the leader's faults and remarks whose codes begin with `prefix`, as text."""
    status = company.hub().status()
    remarks = [*status.get("faults", ()), *status.get("remarks", ())]
    return {each["code"]: str(each) for each in remarks if each["code"].startswith(prefix)}


def check_tokens(company, provider):
    """Check that the leader asks about Bob, who does not sign in for this."""
    for claim, group in (("interns", "unmatched"), ("everybody", "staff")):
        provider.admit("bob", claim)
        at_leisure(
            lambda group=group: devices(company)["bobs-phone"]["group"] == group,
            f"a recheck gives Bob the group {group}",
        )
    assert not remarks(company, "recheck_")


def make_devices(company, staff):
    """Return the devices' files. Some get more from 0.4.0 than an administrator has meant."""
    files = {f"{who}s-phone": each.add_device(f"{who}s-phone") for who, each in staff.items()}
    files["emptied"] = staff["carl"].add_device("emptied")
    company.nefia("tunnel", "set", devices(company)["emptied"]["name"], "--unset", "group")
    files["gina"] = invite(company, "gina", "--group", "staff")
    files["ungrouped"] = invite(company, "ungrouped", "--person", "gina")
    files["handed-over"] = staff["bob"].add_device("handed-over")
    company.nefia("person", "assign", "gina", devices(company)["handed-over"]["name"])
    files["endless"] = invite(company, "endless", "--person", "carl")
    company.nefia("person", "suspend", "dora")
    return files


def check_sign_ins(company, visitors, passkey):
    for visitor in visitors:
        assert visitor.open("/").named("button", "Sign out")
    newcomer = Visitor(company)
    newcomer.use_passkey(passkey)
    assert newcomer.open("/people").status == 200


def check_review(company):
    """Status names the devices that deserve a look, until the manual's commands are run."""
    found = remarks(company, "access_group_")
    named = {
        code: sorted(it for it in devices(company) if it in text) for code, text in found.items()
    }
    assert named == {"access_group_missing": ["emptied", "ungrouped"]}, found
    company.nefia("tunnel", "set", devices(company)["emptied"]["name"], "--unset", "group")
    company.nefia("person", "set", "gina", "--group", "staff")
    assert not remarks(company, "access_group_")


def test_people_of_0_3_0_keep_their_access_and_can_then_be_removed(tmp_path, timeouts):
    """That release has a portal, and no records of people."""
    with company_at(tmp_path, timeouts, release="83fbd0e") as company:
        company.form()
        provider = company.site.add(LemonLdap(company))
        company.nefia("tunnel", "access", "allow", "staff", SERVER, "--default", "any")
        claims = {"staff": ["everybody"], "admin": ["everybody", "it"], "intern": ["interns"]}
        visitors = {name: hire(company, provider, name, *groups) for name, groups in claims.items()}
        files = {name: each.add_device("phone") for name, each in visitors.items()}
        used, unused = map(visitors["admin"].invite, ("guest", "friend"))
        company.nefia("snapshot", "save", saved := str(tmp_path / "old.snapshot"))

        company.portal["openid"]["recheck"] = ""  # Today's check asks an old portal for this key.
        company.site.configure(services=company.services)
        upgrade(company)
        files["tablet"] = visitors["staff"].add_device("tablet")
        files["unmatched"] = hire(company, provider, "newcomer", "interns").add_device("phone")
        check(company, files, kept_out={"unmatched"})
        assert remarks(company, "access_group_missing")
        company.nefia("person", "set", "intern", "--group", "staff")
        assert Visitor(company).sign_in("intern").status == 200

        files["guest"] = Visitor(company).submit(used).file
        company.nefia("person", "remove", "admin")
        assert "Your sign-in has ended" in visitors["admin"].open("/").text
        assert Visitor(company).open(unused).status == 410
        company.nefia("person", "set", "staff", "--group", "on-leave")
        check(company, files, kept_out={"unmatched", "admin", "staff", "tablet"})

        company.nefia("snapshot", "restore", saved, "--yes")
        company.fail_over()
        assert Visitor(company).sign_in("admin").status == 403
        check(company, files, kept_out={"unmatched", "admin", "staff", "tablet"})


def test_devices_passkeys_and_tokens_of_0_4_0_survive_and_gain_no_rights(tmp_path, timeouts):
    """A passkey needs a host name."""
    with company_at(tmp_path, timeouts, host=NAME, release="bda0c91") as company:
        company.portal["openid"]["recheck"] = f"{RECHECK_SECONDS}s"
        company.form()
        provider = company.site.add(LemonLdap(company))
        rule = "staff", SERVER, "--port", f"{WEB}/tcp"
        company.nefia("tunnel", "access", "allow", *rule, "--default", "any")
        staff = {
            who: hire(company, provider, who, "everybody")
            for who in ("anna", "bob", "carl", "dora")
        }
        files = make_devices(company, staff)
        link = company.nefia("portal", "login", "ada", "--passkey").strip()
        passkey = Authenticator()
        admin = Visitor(company)
        admin.use_passkey(passkey, link.rpartition("/")[2])
        signed_in = admin, staff["anna"], staff["bob"]
        reach = dict.fromkeys(files, OF_STAFF)
        reach |= {"emptied": EVERYTHING, "ungrouped": EVERYTHING, "doras-phone": set()}
        check_reach(company, files, reach)
        expiries = {name: each["expires_at"] for name, each in devices(company).items()}
        assert expiries["endless"] is None

        upgrade(company)
        check_tokens(company, provider)
        check_sign_ins(company, signed_in, passkey)
        check_reach(company, files, reach)
        ending = {name for name, each in devices(company).items() if each["expires_at"]}
        assert ending == {"endless", *filter(expiries.get, expiries)}

        check_review(company)
        provider.block("anna")
        at_leisure(lambda: devices(company)["annas-phone"]["state"] != "active", "Anna is out")
        assert "Your sign-in has ended" in staff["anna"].open("/").text
        corrected = {"emptied": OF_STAFF, "ungrouped": OF_STAFF, "annas-phone": set()}
        check_reach(company, files, reach | corrected)
