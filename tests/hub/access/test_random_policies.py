"""For random policies, nefia's answers and the kernel agree with `policy_model`."""

import shlex
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from itertools import product
from random import Random
from unittest.mock import Mock

import msgspec
import pytest
from attrs import evolve

from nefia.api.hub.access import AccessWho
from nefia.api.hub.access_entries import RuleEntry
from nefia.api.hub.access_policy import Policy
from nefia.api.hub.tunnels import Hub
from nefia.base.errors import Conflict, InvalidArgument, Permission
from nefia.cli.formats import to_yaml
from nefia.cli.hub.tunnel.policy_file import PolicyFile, document
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.access import edits, exceptions, ip_versions, published_names, safeguards
from nefia.hub.access.restriction import Restriction
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.peers.peer_directory import FilePeers, PeerDirectory
from nefia.hub.peers.reach import Reach
from nefia.hub.peers.survey import Survey
from nefia.state.records import (
    AccessPolicy,
    NamedAddresses,
    PeerProfile,
    TunnelAccess,
    TunnelDns,
    TunnelPeer,
)
from tests.hub.access import policy_model as model
from tests.hub.access.access_network import AccessNetwork
from tests.hub.actions.office import new_key
from tests.lab.hosts import needs_hosts

GROUPS = (*model.GROUPS, "typo", "")
POINTS = [*product(model.ADDRESSES, model.SERVICES)]
SOURCES = {
    network.replace(".0/16", ".9").partition("/")[0]: group
    for group, networks in model.DEVICES.values()
    for network in networks
}
PACKETS = [
    (source, *it) for source in SOURCES for it in POINTS if (":" in source) == (":" in it[0])
]
OFF = {"default": "unrestricted"}


def seeded(landing: int, release: int):
    more = pytest.param(range(landing, release), marks=pytest.mark.release, id="more")
    return pytest.mark.parametrize("seeds", [pytest.param(range(landing), id="first"), more])


@pytest.fixture
def survey(monkeypatch) -> Survey:
    """The device without a group is in the tunnel's file. No answer is cut short."""
    monkeypatch.setattr("nefia.hub.peers.reach.named_addresses", list)
    monkeypatch.setattr("nefia.hub.access.wording.MAX_LISTED_PLACES", 10_000)
    monkeypatch.setattr("nefia.api.hub.access_answers.MAX_DIFFERENCES", 10_000)
    text = f"[Interface]\nPrivateKey = {new_key()}\nAddress = 10.77.0.1/24, fd77::1/64\n"
    peers = {}
    profiles = {}
    for name, (group, networks) in model.DEVICES.items():
        key = new_key()
        if group:
            peers["wg0", key] = TunnelPeer("wg0", name, key, tuple(networks))
            profiles["wg0", key] = PeerProfile("wg0", key, group=group)
        else:
            text += f"[Peer]\n# {name}\nPublicKey = {key}\nAllowedIPs = {', '.join(networks)}\n"
    registry = PeerRegistry(peers, 0, None, {}, profiles=profiles)
    directory = PeerDirectory("wg0", FilePeers(parse_tunnel_file(text)), registry)
    hub = Hub(
        service="wg0",
        public_key="",
        endpoint="hub:1",
        networks=[*model.TUNNEL],
        mtu=None,
        up=True,
        sources=model.HUB,
    )
    return Survey(directory, hub, frozenset(model.MEMBERS))


def drawn(random: Random, seed: int) -> dict:
    """By turns, a policy as 0.6.0 could have it, any policy, and one with a payroll server."""
    policy = model.random_policy(random, as_released=seed % 3 == 0)
    return model.with_server(policy, random) if seed % 3 == 2 else policy


def stored(policy: dict) -> AccessPolicy:
    found = edits.stored(msgspec.convert(policy, Policy))
    found.check()
    return found


def random_exception(random: Random, policy: dict) -> RuleEntry:
    places = [*model.NETWORKS, *[*policy["names"]] * 3]
    return RuleEntry(
        group=random.choice(model.GROUPS),
        to=(random.choice(random.choice([places, model.WORDS])),),
        ports=tuple(filter(None, [random.choice(model.PORTS)])),
        excluded=tuple(random.sample(places, random.randint(1, 2))),
    )


def after_remedy(terrain, policy: AccessPolicy, hint: str) -> AccessPolicy:
    """Run the commands of a refusal. Each of them has to succeed."""
    for command in hint.split("nefia tunnel access ")[1:]:
        verb, *words, group, to = shlex.split(command.removesuffix(" && "))
        options = [*zip(words[::2], words[1::2], strict=True)]
        ports = tuple(value for name, value in options if name == "--port")
        excluded = tuple(value for name, value in options if name == "--except")
        rules = edits.stored_rules(RuleEntry(group, (to,), ports, excluded))
        if verb == "revoke":
            policy = edits.revoke(policy, group, [rules[0].to], ports)
        else:
            policy = exceptions.enforced("wg0", terrain, edits.allow(policy, rules), rules)
    return policy


@seeded(landing=30, release=600)
def test_an_exception_closes_its_addresses_to_the_group_and_nothing_else(survey, seeds):
    outcomes = set()
    for seed in seeds:
        random = Random(seed)
        policy = drawn(random, seed)
        entry = random_exception(random, policy)
        group = entry.group
        [ports] = entry.ports or [""]
        networks = [it for place in entry.excluded for it in policy["names"].get(place, [place])]
        excepted = {it for it in model.ADDRESSES if any(model.has_address(n, it) for n in networks)}
        closed = [it for it in POINTS if it[0] in excepted and model.has_service(ports, it[1])]
        rules = edits.stored_rules(entry)
        allowed = edits.allow(stored(policy), rules)
        # The same rule as a policy file would add it.
        plain = {"includes": {}, "names": {}} | msgspec.to_builtins(edits.shown(allowed))

        try:
            narrowed = exceptions.enforced("wg0", survey.terrain, allowed, rules)
        except Conflict as refusal:
            assert policy["includes"].get(group), seed
            cured = after_remedy(survey.terrain, stored(policy), refusal.hint)
            exceptions.enforced("wg0", survey.terrain, edits.allow(cured, rules), rules)
            outcomes.add("refused")
            continue

        outcomes.add("unchanged" if narrowed == allowed else "narrowed")
        after = plain | {"rules": msgspec.to_builtins(edits.shown(narrowed).rules)}
        for point in closed:
            assert not model.reaches(after, group, *point), (seed, point)
            assert not model.reaches_after_failover(after, group, *point), (seed, point)
        others_rules = plain | {"rules": [it for it in plain["rules"] if it["group"] != group]}
        for whom, point in product(GROUPS, random.sample(POINTS, 100)):
            had = model.reaches(plain, whom, *point)
            has = model.reaches(after, whom, *point)
            assert had or not has, (seed, whom, point)
            if point[0] not in excepted or model.reaches(others_rules, whom, *point):
                assert has == had, (seed, whom, point)
        again = exceptions.enforced("wg0", survey.terrain, edits.allow(narrowed, rules), rules)
        assert again == narrowed, seed
    assert outcomes == {"refused", "unchanged", "narrowed"}


def random_change(random: Random, policy: dict) -> AccessPolicy:
    """Add a rule, include a group or change a name, as a command does."""
    before = stored(policy)
    match random.choice(["allow", "allow", "include", "name"]):
        case "include":
            group, other = random.sample(model.GROUPS, 2)
            return edits.include(before, group, [other])
        case "name" if policy["names"]:
            name = random.choice([*policy["names"]])
            return edits.set_name(before, edits.stored_name(name, random.sample(model.NETWORKS, 2)))
    entry = random_exception(random, policy)
    entry = entry._replace(excluded=entry.excluded[1:])
    return edits.allow(before, edits.stored_rules(entry))


def as_model(policy: AccessPolicy) -> dict:
    return {"includes": {}, "names": {}, "rules": []} | msgspec.to_builtins(edits.shown(policy))


@pytest.mark.release
@seeded(landing=40, release=400)
def test_no_change_opens_an_exception_that_it_does_not_name(survey, seeds):
    def addresses(policy: dict, place: str) -> set[str]:
        networks = policy["names"].get(place, [place])
        return {it for it in model.ADDRESSES if any(model.has_address(n, it) for n in networks)}

    def may_name(policy: dict, rule: dict, place: str) -> bool:
        if rule["to"] in model.WORDS:
            return rule["to"] not in ("any", "internet") and bool(
                addresses(policy, place) & set(model.HUB)
            )
        return addresses(policy, rule["to"]) <= addresses(policy, place)

    outcomes = set()
    for seed in seeds:
        random = Random(seed)
        policy = drawn(random, seed)
        before = as_model(stored(policy))
        asked = random_change(random, policy)
        try:
            asked.check()
            kept = exceptions.upheld("wg0", survey.terrain, stored(policy), asked)
        except InvalidArgument:
            continue  # The groups include each other.
        except Conflict:
            assert asked.inclusions, seed
            outcomes.add("refused")
            continue

        outcomes.add("unchanged" if kept == asked else "narrowed")
        after = as_model(kept)
        closed = set()
        for rule in asked.rules:
            for place in rule.excluded:
                in_passing = [it for it in after["rules"] if not may_name(after, it, place)]
                for point in product(addresses(after, place), model.SERVICES):
                    closed.add(point[0])
                    is_bound = model.has_service(rule.ports, point[1])
                    if is_bound and model.reaches(
                        after | {"rules": in_passing}, rule.group, *point
                    ):
                        assert model.reaches(before, rule.group, *point), (seed, rule, point)
        for whom, point in product(GROUPS, random.sample(POINTS, 30)):
            wanted = model.reaches(as_model(asked), whom, *point)
            has = model.reaches(after, whom, *point)
            assert has == wanted or (wanted and point[0] in closed), (seed, whom, point)
    assert outcomes == {"refused", "unchanged", "narrowed"}


@pytest.mark.release
@seeded(landing=4, release=150)
def test_who_names_the_devices_and_the_rules(survey, seeds):
    for seed in seeds:
        random = Random(seed)
        policy = drawn(random, seed) if seed else OFF
        record = stored(policy)
        reach = Reach(survey.directory, survey.hub, TunnelAccess.of("wg0", record))
        for address, service in random.sample([it for it in POINTS if it[1] != "other"], 60):
            found = survey.who(record, AccessWho(address, (service,)).check())
            let_in = {it for it in GROUPS if model.reaches(policy, it, address, service)}
            devices = sorted(name for name, (group, _) in model.DEVICES.items() if group in let_in)
            assert [each.name for each in found.devices] == devices, (seed, address, service)
            kept_out = {group or "" for group in found.kept_out}
            assert not let_in & kept_out
            assert let_in | kept_out >= set(SOURCES.values())
            for rule in (way.rule for each in found.groups for way in each.ways if way.rule):
                assert model.opens(policy, msgspec.to_builtins(rule), address, service)
            if not model.is_protected(address, service):
                assert {it for it in GROUPS if reach.allows(it, address, service)} == let_in


@pytest.mark.release
@seeded(landing=4, release=150)
def test_a_preview_has_exactly_the_gains_and_losses(survey, seeds):
    for seed in seeds:
        random = Random(seed)
        before = model.random_policy(random)
        after = model.changed(before, random) if seed % 10 else OFF
        effect = msgspec.to_builtins(survey.effect(stored(before), stored(after)))
        for group, point in product(set(SOURCES.values()), POINTS):
            told = {
                each["change"]
                for each in effect["differences"]
                if (each["group"] or "") == group
                and each["is_protected"] == model.is_protected(*point)
                and model.describes(each["what"], *point)
            }
            had = model.reaches(before, group, *point)
            has = model.reaches(after, group, *point)
            expected = set() if had == has else {"gains" if has else "loses"}
            assert told == expected, (seed, group, point)


def true_expectations(policy: dict, random: Random) -> dict:
    found = {"expectations": [], "only": []}
    for to, ports in random.sample([it for it in POINTS if it[1] != "other"], 5):
        let_in = {it for it in GROUPS if model.reaches(policy, it, to, ports)}
        group = random.choice(GROUPS)
        if random.random() < 0.4:
            found["only"].append({"groups": sorted({*let_in, group}), "to": to, "ports": ports})
        else:
            expected = {"group": group, "to": to, "ports": ports, "reaches": group in let_in}
            found["expectations"].append(expected)
    return found


@pytest.mark.release
@seeded(landing=2, release=60)
def test_a_preview_names_exactly_the_guarded_addresses_of_its_gains(survey, seeds):
    named = 0
    for seed in seeds:
        random = Random(seed)
        before = model.with_server(model.random_policy(random), random)
        before |= true_expectations(before, random)
        after = model.changed(before, random) if seed % 10 else OFF
        effect = msgspec.to_builtins(survey.effect(stored(before), stored(after)))
        named += len(effect["guarded"])
        guarded = {
            it
            for it in model.ADDRESSES
            if model.is_guarded(before, it) or model.is_guarded(after, it)
        }
        for group in set(SOURCES.values()):
            told = [each["what"] for each in effect["guarded"] if (each["group"] or "") == group]
            for point in POINTS:
                gains = model.reaches(after, group, *point) > model.reaches(before, group, *point)
                is_told = any(model.describes(each, *point) for each in told)
                assert is_told == (gains and point[0] in guarded), (seed, group, point)
    assert named


@seeded(landing=30, release=500)
def test_a_change_is_refused_just_if_it_breaks_an_expectation(survey, seeds):
    for seed in seeds:
        random = Random(seed)
        before = model.random_policy(random)
        after = model.changed(before, random)
        expected = true_expectations(before, random)
        before |= expected
        after |= expected
        holds = not model.breaks(before, after)
        try:
            safeguards.require_expectations(survey.terrain, stored(before), stored(after))
        except Conflict:
            assert not holds, seed
        else:
            assert holds, seed


def test_only_judges_just_the_groups_with_a_rule_about_its_target(survey, monkeypatch):
    rules = [{"group": f"team-{n}", "to": f"10.2.0.{n}"} for n in range(50)]
    only = [{"groups": [rule["group"]], "to": rule["to"]} for rule in rules]
    policy = stored({"default": "none", "rules": rules, "only": only})
    leading_to = Mock(wraps=survey.terrain.leading_to)
    monkeypatch.setattr(survey.terrain, "leading_to", leading_to)

    safeguards.require_expectations(survey.terrain, policy, policy)

    assert not any(call.args[1] for call in leading_to.call_args_list)


@seeded(landing=30, release=500)
def test_nothing_that_the_portal_may_do_opens_what_is_protected(survey, seeds):
    protected = [each for each in POINTS if model.is_protected(*each)]
    allowed = 0
    for seed in seeds:
        random = Random(seed)
        before = model.random_policy(random)
        after = model.changed(before, random)
        try:
            safeguards.require_allowed_in_portal(survey.terrain, stored(before), stored(after))
        except Permission:
            continue
        allowed += 1
        for group, point in product(GROUPS, protected):
            if model.reaches(after, group, *point):
                assert model.reaches(before, group, *point), (seed, group, point)
    assert allowed


@seeded(landing=4, release=100)
def test_an_exported_policy_is_read_as_it_was(tmp_path, seeds):
    for seed in seeds:
        random = Random(seed)
        policy = model.random_policy(random)
        policy |= true_expectations(policy, random)
        for rule in policy["rules"]:
            rule["comment"] = random.choice(["", "", "no", "# Zoë's: a, b", "1.5"])
        for group in ("no", "007", "1.5", "null"):
            policy["rules"].append({"group": group, "to": "hub"})
            policy["includes"][group] = ["1e3"]
        record = stored(policy if seed else OFF | {"names": policy["names"]})
        file = tmp_path / "access.yaml"
        file.write_text(to_yaml(document(edits.shown(record)), random.choice(["utf-8", "ascii"])))
        assert edits.stored(PolicyFile(file).read().policy) == record, seed


@seeded(landing=20, release=500)
def test_entries_stand_for_exactly_their_rules(seeds):
    for seed in seeds:
        random = Random(seed)
        rules = stored(model.random_policy(random, as_released=True)).rules
        again = [rule for entry in edits.entries(rules) for rule in edits.stored_rules(entry)]
        assert sorted(again) == [*rules], seed


@seeded(landing=12, release=300)
def test_dns_and_who_follow_a_published_name(survey, seeds):
    payroll = NamedAddresses("payroll", (), follows="payroll")
    dns = TunnelDns("wg0", model.HUB[0], "vpn.internal", ("10.1.0.53",), servers=(payroll,))
    registry = evolve(survey.directory.registry, dns={"wg0": dns})
    survey = evolve(survey, directory=evolve(survey.directory, registry=registry))
    for seed in seeds:
        random = Random(seed)
        before = model.with_server(model.random_policy(random), random)
        after = drawn(random, seed)
        addresses = model.published(after, "payroll")
        [answered] = published_names.resolved(dns, stored(after)).servers
        assert sorted(answered.addresses) == addresses, seed
        assert any(published_names.warnings(dns, stored(after))) == (not addresses), seed
        with nullcontext() if addresses else pytest.raises(Conflict):
            published_names.require_followable(dns, stored(before), stored(after))
        for service in ("22/tcp", "53/udp") if addresses else ():
            found = survey.who(stored(after), AccessWho("payroll.vpn.internal", (service,)).check())
            assert [each.name for each in found.devices] == sorted(
                name
                for name, (group, _) in model.DEVICES.items()
                if any(model.reaches(after, group, each, service) for each in addresses)
            ), seed


@seeded(landing=6, release=200)
def test_a_server_that_is_closed_for_one_ip_version_is_warned_of(survey, seeds):
    for seed in seeds:
        random = Random(seed)
        policy = model.with_server(model.random_policy(random), random)
        said = [*ip_versions.half_closed(survey.terrain, stored(policy))]
        is_half_closed = len(policy["names"]["payroll"]) == 1
        assert any(each.startswith("payroll ") for each in said) == is_half_closed, seed


def put(network: AccessNetwork, policy: dict) -> None:
    access = TunnelAccess.of("wg0", stored(policy))
    groups = {ip: group for group, networks in model.DEVICES.values() for ip in networks}
    network.put(access and Restriction(access, groups, frozenset()), *model.MEMBERS)


def allowed_by(policy: dict) -> set[tuple[str, str, str]]:
    return {each for each in PACKETS if model.reaches(policy, SOURCES[each[0]], *each[1:])}


@needs_hosts
@pytest.mark.netns
@pytest.mark.parametrize("seeds", [pytest.param(range(4), marks=pytest.mark.quick), range(4, 60)])
def test_the_kernel_passes_what_the_model_does(seeds):
    with AccessNetwork() as network:
        for seed in seeds:
            policy = drawn(Random(seed), seed) if seed else OFF
            put(network, policy)
            assert network.passing(PACKETS) == allowed_by(policy), seed


@needs_hosts
@pytest.mark.netns
def test_what_an_exception_leaves_of_a_wide_rule_names_nothing(survey):
    rule = {"group": "staff", "to": "169.254.0.0/15", "excluded": ["169.255.0.0/16"]}
    policy = {"default": "none", "rules": [rule]}
    dns, web = [("10.77.0.21", "169.254.77.7", each) for each in ("53/udp", "80/tcp")]
    with AccessNetwork() as network:
        put(network, policy)
        assert network.passing([dns, web]) == {dns}
    assert not survey.who(stored(policy), AccessWho("169.254.77.7/32", ("80/tcp",))).groups


@needs_hosts
@pytest.mark.netns
@pytest.mark.parametrize("seed", range(3))
def test_no_packet_that_both_policies_deny_passes_while_they_alternate(seed):
    random = Random(seed)
    policies = [model.random_policy(random), model.random_policy(random)]
    policies[0]["rules"].append({"group": "typo", "to": "hub"})  # Its chain comes and goes.
    denied = sorted({*PACKETS} - allowed_by(policies[0]) - allowed_by(policies[1]))

    def alternate() -> None:
        for policy in policies * 25:
            put(network, policy)

    with AccessNetwork() as network, ThreadPoolExecutor(1) as thread:
        put(network, policies[1])
        changing = thread.submit(alternate)
        while not changing.done():
            assert not network.passing(denied)
        changing.result()
