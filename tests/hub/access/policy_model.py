"""Random access policies, and what docs/guides/access-rules.md says that they do to a packet.

It imports nothing of nefia. A policy is the JSON of the admin API.
"""

from functools import cache
from ipaddress import ip_address, ip_network
from random import Random

HUB = ("10.77.0.1", "fd77::1", "10.1.0.1", "fd01::1")
STANDBY = ("10.1.0.2", "fd01::2")
TUNNEL = ("10.77.0.0/24", "fd77::/64")
MEMBERS = (("10.1.0.2", 9700), ("fd01::2", 9700), ("0.0.0.0", 9701))
DEVICES = {
    "anna": ("staff", ["10.77.0.21/32", "fd77::21/128"]),
    "branch": ("staff", ["10.77.0.22/32", "fd77::22/128", "10.50.0.0/16"]),
    "fred": ("finance", ["10.77.0.23/32", "fd77::23/128"]),
    "gina": ("Gäste", ["10.77.0.24/32", "fd77::24/128"]),
    "tim": ("typo", ["10.77.0.25/32", "fd77::25/128"]),
    "printer": ("", ["10.77.0.26/32", "fd77::26/128"]),
}
GROUPS = ("base", "staff", "finance", "Gäste")
NETWORKS = (
    *("0.0.0.0/0", "10.0.0.0/8", "10.1.0.0/24", "10.1.0.2/32", "10.1.0.20/32", "10.1.0.16/30"),
    *("10.77.0.0/24", "10.77.0.23/32", "10.50.7.0/24", "198.51.100.0/25", "128.0.0.0/1"),
    *("169.254.0.0/15", "169.255.0.0/16", "169.254.0.0/16", "169.254.77.7/32", "169.254.77.0/29"),
    *(
        "::/0",
        "fd00::/8",
        "fd01::/64",
        "fd01::2/128",
        "fd01::20/127",
        "fd77::21/128",
        "2001:db8::/32",
    ),
)
WORDS = ("any", "hub", "peers", "internet", "group:staff", "group:Gäste")
PORTS = (
    *("", "", "", "tcp", "udp", "icmp", "22/tcp", "23/tcp", "53/udp", "1-22/tcp", "22-9700/tcp"),
    *("9700/tcp", "9700-9700/tcp", "9701/udp", "54-65535/udp"),
)
ADDRESSES = (
    *HUB,
    *("10.1.0.2", "10.1.0.15", "10.1.0.19", "10.1.0.20", "10.1.0.21", "10.1.1.0", "10.50.7.1"),
    *("10.77.0.21", "10.77.0.23", "10.77.0.24", "10.77.0.26", "10.77.0.99", "192.168.0.1"),
    *("198.51.100.127", "198.51.100.128", "169.254.77.7", "169.254.77.8", "169.255.0.0"),
    *("fd01::2", "fd01::1f", "fd01::21", "fd01::22", "fd77::21", "fd77::24", "2001:db8::1"),
)
"""Most lie at an edge of one of the networks."""
PUBLIC = ("198.51.100.127", "198.51.100.128", "169.255.0.0", "2001:db8::1")
SERVICES = (
    *("21/tcp", "22/tcp", "23/tcp", "24/tcp", "53/tcp", "9700/tcp", "9701/tcp"),
    *("53/udp", "9700/udp", "9701/udp", "65535/udp", "icmp", "other"),
)


def random_policy(random: Random, *, as_released: bool = False) -> dict:
    """With `as_released`, it has only what 0.6.0 knows."""
    policy = {"names": {}, "includes": {}, "rules": []}
    policy["default"] = random.choice(["any", "none", "group:staff", "group:finance"])
    if not as_released:
        for name in ("office", "payroll", "Büro"):
            policy["names"][name] = random.sample(NETWORKS, random.randint(1, 3))
        for number, group in enumerate(GROUPS):
            policy["includes"][group] = [it for it in GROUPS[:number] if random.random() < 0.3]
    places = [*NETWORKS, *[*policy["names"]] * 3]
    for _ in range(random.randint(0, 24)):
        exceptions = 0 if as_released else random.choice([0, 1, 4])
        rule = {
            "group": random.choice(GROUPS),
            "to": random.choice(random.choice([places, places, WORDS])),
            "ports": random.choice(PORTS),
            "excluded": random.sample(places, exceptions),
        }
        policy["rules"].append(rule)
    return policy


def with_server(policy: dict, random: Random) -> dict:
    """Return the policy with an office of both IP versions, and payroll at single addresses."""
    four = random.choice(["10.1.0.19/32", "10.1.0.20/32"])
    six = random.choice(["fd01::1f/128", "fd01::21/128"])
    names = {
        "office": ["10.1.0.0/24", "fd01::/64"],
        "payroll": random.choice([[four], [six], [four, six]]),
    }
    staff = {"group": "staff", "to": "office", "ports": "", "excluded": ["payroll"]}
    return policy | {"names": policy["names"] | names, "rules": [*policy["rules"], staff]}


def published(policy: dict, name: str) -> list[str]:
    """Return what DNS answers for a name that follows the policy. Nothing, if it cannot hold it."""
    networks = [*map(ip_network, policy.get("names", {}).get(name, ()))]
    if any(each.num_addresses > 1 for each in networks):
        return []
    return sorted(str(each.network_address) for each in networks)


def changed(policy: dict, random: Random) -> dict:
    """Return a policy that differs in one part, or in all."""
    other = random_policy(random)
    part = random.choice([*other, "some rules", "all"])
    if part == "some rules":
        return policy | {"rules": policy["rules"][2:] + other["rules"][:2]}
    return other if part == "all" else policy | {part: other[part]}


def reaches(policy: dict, group: str, address: str, service: str) -> bool:
    if policy["default"] == "unrestricted" or (not group and policy["default"] == "any"):
        return not is_protected(address, service)
    if not group:
        _, _, like = policy["default"].partition(":")
        return bool(like) and reaches(policy, like, address, service)
    own = (rule for rule in policy["rules"] if rule["group"] == group)
    if any(opens(policy, rule, address, service) for rule in own):
        return True
    return any(reaches(policy, it, address, service) for it in policy["includes"].get(group, ()))


def breaks(before: dict, after: dict) -> bool:
    """Tell whether a change breaks an expectation. Each must be about one address and one port."""
    closed = []
    for each in after["expectations"]:
        question = each["group"], each["to"], each["ports"]
        if not each["reaches"]:
            closed.append(question)
        elif not reaches(after, *question):
            return True
    for each in after["only"]:
        others = {*GROUPS, "", "not yet founded"} - {*each["groups"]}
        closed += [(group, each["to"], each["ports"]) for group in others]
    return any(
        judge(after, *question) and not judge(before, *question)
        for question in closed
        for judge in (reaches, reaches_after_failover)
    )


def reaches_after_failover(policy: dict, group: str, address: str, service: str) -> bool:
    """The standby's addresses are then the hub's, with the port that the hub has on all."""
    if address not in STANDBY:
        return reaches(policy, group, address, service)
    rules = [
        rule | {"to": str(ip_network(address))} if rule["to"] == "hub" else rule
        for rule in policy["rules"]
    ]
    if not is_member_port(HUB[0], service):
        return reaches(policy | {"rules": rules}, group, address, service)
    naming = [rule for rule in rules if len(_numbers(rule.get("ports", ""))) == 1]
    default = "none" if policy["default"] == "any" else policy["default"]
    return reaches(policy | {"rules": naming, "default": default}, group, address, service)


def is_guarded(policy: dict, address: str) -> bool:
    """Tell whether an exception or an expectation keeps anybody from an address."""
    places = [place for rule in policy.get("rules", ()) for place in rule.get("excluded", ())]
    places += [each["to"] for each in policy.get("expectations", ()) if not each["reaches"]]
    places += [each["to"] for each in policy.get("only", ())]
    networks = [each for place in places for each in policy["names"].get(place, [place])]
    return any(
        has_address(each if "/" in each else str(ip_network(each)), address) for each in networks
    )


def opens(policy: dict, rule: dict, address: str, service: str) -> bool:
    def matching(place: str) -> list[str]:
        return [each for each in policy["names"].get(place, [place]) if has_address(each, address)]

    ports = rule.get("ports", "")
    if not has_service(ports, service) or any(map(matching, rule.get("excluded", ()))):
        return False
    if is_member_port(address, service) and len(_numbers(ports)) != 1:
        return False
    if is_link_local(address, service):
        return any("/" in each and ip_network(each).is_link_local for each in matching(rule["to"]))
    return bool(matching(rule["to"]))


@cache
def has_address(target: str, address: str) -> bool:
    if "/" in target:
        return ip_address(address) in ip_network(target)
    words = {"any"}
    if address in HUB:
        words.add("hub")
    if address in PUBLIC:
        words.add("internet")
    for group, networks in DEVICES.values():
        if str(ip_network(address)) in networks:
            words |= {"peers", f"group:{group}"}
    return target in words


@cache
def has_service(ports: str, service: str) -> bool:
    number, _, protocol = service.rpartition("/")
    if ports in ("", protocol):
        return True
    return ports.endswith(f"/{protocol}") and int(number) in _numbers(ports)


def _numbers(ports: str) -> range:
    if "/" not in ports:
        return range(65_536)
    ends = ports.partition("/")[0].split("-")
    return range(int(ends[0]), int(ends[-1]) + 1)


def is_member_port(address: str, service: str) -> bool:
    port = int(service.rpartition("/")[0] or 0)
    return (address, port) in MEMBERS or (address in HUB and ("0.0.0.0", port) in MEMBERS)


def is_link_local(address: str, service: str) -> bool:
    return address.startswith("169.254.") and not service.startswith("53/")


def is_protected(address: str, service: str) -> bool:
    return is_member_port(address, service) or is_link_local(address, service)


def describes(destinations: dict, address: str, service: str) -> bool:
    """Tell whether a part of an answer means this address and port."""
    return (
        any(has_address(each, address) for each in destinations["to"])
        and not any(has_address(each, address) for each in destinations["excluded"])
        and any(has_service(each, service) for each in destinations["ports"] or [""])
        and not any(has_service(each, service) for each in destinations["excluded_ports"])
    )
