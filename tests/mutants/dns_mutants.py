"""What keeps the hub's DNS from strangers, and a device from other names, each taken away."""

from tests.mutants.mistakes import Mutant

NAMES = "nefia/hub/peers/dns_names.py"
DNSMASQ = "nefia/hub/dns/dnsmasq.py"
ANY_NAMES = "tests/hub/dns/test_names.py::test_no_device_adds_a_line_or_shares_a_name"
STRANGERS = (
    "tests/end_to_end/test_hub_dns.py::TestOneLeader"
    "::test_it_answers_only_through_the_tunnel_and_is_not_root"
)
OWN = "tests/end_to_end/test_dns_outages.py::test_own_names_do_not_depend_on_what_was_asked"


def _mutant(name: str, file: str, old: str, new: str, test: str = ANY_NAMES) -> Mutant:
    return Mutant(29, f"dns: {name}", file, old, new, (test,), simulated=False)


DNS_MUTANTS = (
    _mutant("a name adds a line", NAMES, '"-".join(_WORD.findall(name.lower()))', "name.lower()"),
    _mutant("two devices share a name", NAMES, "self._devices[label] > 1 or ", ""),
    _mutant("a device has a server's name", NAMES, "1 or self._has_server(label)", "1"),
    _mutant("a device is wpad", NAMES, "label in ASKED_BY_SYSTEMS or ", ""),
    _mutant("the office is answered", DNSMASQ, "--bind-dynamic", "--bind-interfaces", STRANGERS),
    _mutant("a CNAME changes an own name", DNSMASQ, "--cache-size=0", "--cache-size=150", OWN),
    _mutant(
        "a closed group stays excused",
        "nefia/hub/dns/closed_groups.py",
        "before is None or digest_of(it) in before",
        "True",
        "tests/hub/actions/test_dns.py::test_only_a_file_that_names_the_hub_in_vain_is_an_outage",
    ),
)
