"""A company upgrades from 0.4.0, with people, a passkey and a provider that is asked again."""

from __future__ import annotations

from nefia.state.codec import FEATURES
from tests.end_to_end.vpn import Hub
from tests.hub.actions.authenticator import Authenticator
from tests.releases.people import OldCompany, Visitor
from tests.trials.lemonldap import LemonLdap
from tests.trials.portal_company import NAME, SERVER, SSH, WEB
from tests.waiting import at_leisure

RECHECK_SECONDS = 20
EVERYTHING = {WEB, SSH}
"""The ports of the server that the tunnel's default opens."""
OF_STAFF = {WEB}


class LastHub(Hub):
    release = "bda0c91"


class Provider(LemonLdap):
    def _configuration(self):
        configuration = super()._configuration()
        client = configuration["oidcRPMetaDataOptions"]["nefia"]
        client["oidcRPMetaDataOptionsRedirectUris"] = f"https://{NAME}/openid/callback"
        return configuration


class Company(OldCompany):
    hub_class = LastHub
    portal_host = NAME
    """A passkey needs a host name."""

    def _services(self):
        *others, portal = super()._services()
        portal["openid"]["recheck"] = f"{RECHECK_SECONDS}s"
        return [*others, portal]

    def devices(self):
        """Return the peers by their names, without the id that the portal appends."""
        return {name.partition("@")[0]: peer for name, peer in self.peers().items()}

    def invite(self, name, *options):
        """Use a new invitation, and return the device's file."""
        link = self.nefia("tunnel", "invite", name, *options).strip()
        return Visitor(self).submit(link).file

    def check_reach(self, files, expected):
        """Check that each device reaches exactly these ports of the server."""
        self.cluster.wait_equal()
        for name, ports in expected.items():
            self.connect_phone(files[name])
            for port in ports:
                at_leisure(lambda port=port: self.phone_reaches(port), f"{name} reaches {port}")
            for port in EVERYTHING - ports:
                assert not any(self.phone_reaches(port) for _ in range(2)), (name, port)

    def remarks(self, prefix):
        """Return the leader's warnings and notices whose codes begin with `prefix`, as text."""
        remarks = self.hub().status().get("remarks", ())
        return {each["code"]: str(each) for each in remarks if each["code"].startswith(prefix)}

    def check_tokens(self):
        """Check that the leader asks about Bob, who does not sign in for this."""
        for claim, group in (("interns", "unmatched"), ("everybody", "staff")):
            self.provider.admit("bob", claim)
            at_leisure(
                lambda group=group: self.devices()["bobs-phone"]["group"] == group,
                f"a recheck gives Bob the group {group}",
            )
        assert not self.remarks("recheck_")


def make_devices(company, staff):
    """Return the devices' files. Some get more from 0.4.0 than an administrator has meant."""
    files = {f"{who}s-phone": each.add_device(f"{who}s-phone") for who, each in staff.items()}
    files["emptied"] = staff["carl"].add_device("emptied")
    company.nefia("tunnel", "set", company.devices()["emptied"]["name"], "--unset", "group")
    files["gina"] = company.invite("gina", "--group", "staff")
    files["ungrouped"] = company.invite("ungrouped", "--person", "gina")
    files["handed-over"] = staff["bob"].add_device("handed-over")
    company.nefia("person", "assign", "gina", company.devices()["handed-over"]["name"])
    files["endless"] = company.invite("endless", "--person", "carl")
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
    found = company.remarks("access_group_")
    named = {code: [it for it in company.devices() if it in text] for code, text in found.items()}
    assert named == {
        "access_group_pinned": ["emptied"],
        "access_group_copied": ["handed-over"],
        "access_group_missing": ["ungrouped"],
    }, found
    company.nefia("tunnel", "set", company.devices()["emptied"]["name"], "--unset", "group")
    company.nefia("tunnel", "set", company.devices()["handed-over"]["name"], "--group", "staff")
    company.nefia("person", "set", "gina", "--group", "staff")
    assert not company.remarks("access_group_")


def rights(directory):
    with Company(directory, Provider) as company, company.provider:
        rule = "staff", SERVER, "--port", f"{WEB}/tcp"
        company.nefia("tunnel", "access", "allow", *rule, "--default", "any")
        staff = {who: company.hire(who, "everybody") for who in ("anna", "bob", "carl", "dora")}
        files = make_devices(company, staff)
        link = company.nefia("portal", "login", "ada", "--passkey").strip()
        passkey = Authenticator()
        admin = Visitor(company)
        admin.use_passkey(passkey, link.rpartition("/")[2])
        signed_in = admin, staff["anna"], staff["bob"]
        reach = dict.fromkeys(files, OF_STAFF)
        reach |= {"emptied": EVERYTHING, "ungrouped": EVERYTHING, "doras-phone": set()}
        company.check_reach(files, reach)
        expiries = {name: each["expires_at"] for name, each in company.devices().items()}
        assert expiries["endless"] is None

        last, *others = company.hubs
        for hub in others:
            company.upgrade(hub)
        company.cluster.lead_with(others[0])
        company.check_tokens()
        check_sign_ins(company, signed_in, passkey)
        company.check_reach(files, reach)

        company.upgrade(last)
        at_leisure(lambda: company.hub().status()["feature_level"] == FEATURES, "the level rises")
        company.check_tokens()
        check_sign_ins(company, signed_in, passkey)
        company.check_reach(files, reach)
        ending = {name for name, each in company.devices().items() if each["expires_at"]}
        assert ending == {"endless", *filter(expiries.get, expiries)}

        check_review(company)
        company.provider.block("anna")
        at_leisure(lambda: company.devices()["annas-phone"]["state"] != "active", "Anna is out")
        assert "Your sign-in has ended" in staff["anna"].open("/").text
        corrected = {"emptied": OF_STAFF, "ungrouped": OF_STAFF, "annas-phone": set()}
        company.check_reach(files, reach | corrected)
        assert not [hub.node_id for hub in company.hubs if "Traceback" in hub.log_text]
    return "no device gains access, sign-ins, the passkey and tokens work on, and a leaver is out"
