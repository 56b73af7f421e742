"""Generates log entries, and the states that a release's own state machine derives from them.

This script runs in the release's environment: `python stories.py SEED... > FILE`. It writes a list
of stories in msgpack. A story is a list of steps, and a step is the payload of one entry and either
the encoded records of the state after it, or nil. A number in place of the payload stands for the
configuration entry that puts this feature level in force.
"""

import sys
from base64 import b64encode
from functools import partial
from random import Random

import msgspec

from nefia.state import commands, records
from nefia.state.machine import Machine

HAS_LEVEL_2 = hasattr(commands, "SweepTasks")
HAS_LEVEL_3 = hasattr(commands, "SetStateLimit")
HAS_LEVEL_4 = hasattr(commands, "AddGrant")
HAS_LEVEL_5 = hasattr(commands, "ChangePerson")
HAS_LEVEL_6 = hasattr(commands, "SetLogRetention")
HAS_LEVEL_7 = hasattr(commands, "PushPeriod")
HAS_LEVEL_8 = hasattr(commands, "SetAccess")
HAS_LEVEL_9 = hasattr(commands, "PutValue")
HAS_LEVEL_10 = hasattr(commands, "PutValueInSlot")
HAS_LEVEL_11 = hasattr(commands, "Exchange")
HAS_LEVEL_12 = hasattr(commands, "BeginTrial")
if HAS_LEVEL_11:
    from nefia.raft.configuration import Configuration, Member
    from nefia.state import codec, restore

    def steps(*arguments):
        *parts, end = restore.steps(*arguments)
        return [*parts, msgspec.structs.replace(end, keeps_last_rights=True)]

elif HAS_LEVEL_3:
    from nefia.state import codec, restore

    steps = partial(restore.steps, level=codec.FEATURES)
elif HAS_LEVEL_2:
    from nefia.state import wire as codec
    from nefia.state.replacing import steps
else:
    from nefia import wire as codec
    from nefia.admin.restoring import steps

HOUR_MS = 3_600_000
QUEUES, HOSTS = ("mail", "backup", "default", "_own"), ("", "", "web-1", "web-2")


class Story:
    def __init__(self):
        self.machine = Machine()
        self.steps = []
        self.now = 1
        self.level = 0

    def entry(self, *changes):
        """Apply pairs of a request id and a command as one entry."""
        batch = [commands.Change(self.now, *change) for change in changes]
        self.machine.apply(len(self.steps) + 1, batch)
        self.steps.append([b"\x01" + msgspec.msgpack.encode(commands.Batch(batch)), None])

    def raise_level(self, level):
        member = Member("node-1", "10.99.0.1:9700", voter=True, features=level)
        self.machine.configure(len(self.steps) + 1, 1, Configuration([member]))
        self.steps.append([level, None])
        self.level = level

    def mark(self):
        held = self.machine.snapshot_records()
        self.steps[-1][1] = [codec.RECORDS.encode(record) for _, record in held]

    def wait(self, duration_ms):
        self.now += duration_ms
        self.entry(("", commands.AdvanceTime()))


def random_story(seed):
    """Return a story with every kind of change, repeated request ids, expiries and a restore."""
    story, random, asked, saved = Story(), Random(seed), [], []
    for number in range(1, 301):
        story.now += random.choices((0, 40, 900, 20_000, 9 * HOUR_MS), (30, 30, 30, 9, 1))[0]
        changes = []
        for place in range(random.randint(1, 4)):
            change = (random.choice(("", f"r{number}-{place}")), random_command(story, random))
            if asked and random.random() < 0.2:
                request_id, command = random.choice(asked[-20:])
                change = request_id, random.choice((command, command, change[1]))
            asked.append(change)
            changes.append(change)
        story.entry(*changes)
        if number % 50 == 0:
            story.mark()
        if number == 30 and HAS_LEVEL_11:
            story.raise_level(11)
        if number == 60 and HAS_LEVEL_12:
            story.raise_level(12)
        if number == 100:
            saved = list(story.machine.snapshot_records())
        if number == 220:
            story.entry(*[("", step) for step in steps("restore", saved, 1)])
    return story.steps


def random_command(story, random):
    pick = random.choice
    leased, _ = story.machine.list_tasks(state=pick(("leased",) * 4 + (None,)))
    task_id, token = pick([(each.id, each.token or 1) for each in leased] or [("1", 1)])
    session = f"{random.randrange(12):016x}"
    queue, host, lease_ms = pick(("", "", *QUEUES)), pick(HOSTS), pick((1000, 30_000, HOUR_MS))
    tasks = tuple(
        commands.NewTask(
            b"%d" % random.randrange(1000),
            pick(QUEUES),
            pick(HOSTS),
            pick((0, 0, 0, 5, -1)),
            pick((0, 0, 0, 3000)),
            pick(("", "", "", "a", "b")),
            pick((1, 3, 20)),
        )
        for _ in range(random.randint(1, 3))
    )
    claim = ("worker", queue, host, lease_ms, pick((1, 1, 3)), pick((False, True)))
    choices = [
        *[commands.PushTasks(tasks)] * 3,
        *[commands.ClaimTasks(*claim)] * 4,
        *[commands.FailTask(task_id, token, "failed", pick((None, None, 500)))] * 3,
        commands.AckTask(task_id, token, b'"done"'),
        commands.ExtendTask(task_id, token, lease_ms),
        commands.CancelTask(task_id),
        commands.RetryTask(task_id),
        commands.OpenSession(session, "web-1", "/", "/tmp", "ada", "sh", {}, 20 * HOUR_MS, HOUR_MS),
        commands.UpdateSession(session, "/srv", {"team": pick(QUEUES)}),
        pick((commands.TouchSession(session), commands.CloseSession(session))),
        commands.Remember("hub", pick("abc"), pick(("", "192.0.2.1:51820"))),
        pick((commands.AcquireTenure, commands.ReleaseTenure))(random.randint(1, 3)),
        commands.RecordEvent("elected", "node-1", 1, "", "", story.now),
    ]
    if HAS_LEVEL_2:
        name = pick("abcde")
        peer = ("hub", name, b64encode(name.encode() * 32).decode())
        choices += [
            commands.ClaimTasks(*claim, pick((False, True)), random.randrange(9)),
            commands.SweepTasks(pick(("dead", "pending")), queue, host),
            commands.RemoveTasks((task_id,)),
            commands.AddTunnelPeer(*peer, lifetime_ms=pick((0, 9000)), networks=("10.8.0.0/24",)),
            commands.RemoveTunnelPeer(*peer),
        ]
    if HAS_LEVEL_3:
        key, version = peer[2], random.randint(1, 1 + len(story.steps) // 20)
        named = ("hub", f"{name}ü", key)
        sighting = records.PeerSighting("hub", key, pick(("", "192.0.2.1:51820")), version)
        choices += [
            commands.ClaimOldestTasks(*claim),
            commands.AddTunnelPeerV3(*named, keepalive_seconds=25, networks=("10.8.0.0/24",)),
            pick((commands.RemoveTunnelPeerV3(*named), commands.SetKeyDisabled(key, False))),
            commands.SetKeyDisabled(key, pick((False, True))),
            commands.RecordSightings((sighting,)),
            commands.PutStatement(pick(records.STATEMENT_KINDS), version, 1, b"body", b"s" * 64),
            commands.SetStateLimit(pick((256, 512)) << 20),
        ]
    if HAS_LEVEL_4:
        kind = pick((commands.ClaimTasksV4, commands.ClaimOldestTasksV4))
        choices += [kind(*claim, delivery=pick("ab"))] * 3
        choices += [release_of_a_claim(story, random)] * 2
        choices += hub_commands(story, random)
    if HAS_LEVEL_5:
        choices += people_commands(story, random)
    if HAS_LEVEL_6:
        choices += event_commands(tasks, task_id, token, random)
        choices += approval_commands(story, random)
    if HAS_LEVEL_7:
        choices += job_commands(task_id, token, random)
        choices += connection_log_commands(story, random)
    if HAS_LEVEL_8:
        choices += policy_commands(story, random)
        choices += dns_and_lifetime_commands(story, random)
    if HAS_LEVEL_9:
        choices += kv_commands(story, random)
        choices += comment_and_following_commands(story, random)
    if HAS_LEVEL_10:
        choices += slot_commands(story, random)
        choices += handover_commands(story, random)
    if HAS_LEVEL_11:
        choices += exchange_commands(story, random)
        choices += joint_commands(story, random)
    if story.level >= 12:
        choices += ordered_queue_commands(story, tasks, random)
        choices += schedule_commands(story, random)
        choices += trial_commands(story, random)
        choices += holder_commands(story, random)
    return pick(choices)


def held(story, kind):
    return [record for name, record in story.machine.snapshot_records() if name == kind]


def release_of_a_claim(story, random):
    claims = [each.id for each in held(story, "request") if each.delivery]
    return commands.ReleaseDelivery(random.choice(claims or ["none"]), random.choice("ab"))


def hub_commands(story, random):
    """Return the commands of level 4 for profiles, access rules and grants."""
    pick, kinds = random.choice, records.GrantKind
    name, key = f"device-{random.randrange(99)}", b64encode(random.randbytes(32)).decode()
    group, lifetime_ms = pick(("staff", "guests")), pick((9000, 99 * HOUR_MS))
    client = records.ClientSettings(pick((None, ("10.1.0.0/16",))), mtu=pick((None, 1300)))
    terms = {"owner": "Zoë", "group": group, "client": client}
    add = partial(commands.AddTunnelPeerV4, "hub", networks=("10.8.0.0/24",))
    unknown = records.TunnelPeer("hub", name, key, ())
    peer = pick([each for each in held(story, "tunnel_peer") if not each.is_removed] or [unknown])
    changes = [
        add(peer.name, peer.public_key, unset=(pick(("owner", "expires", "mtu")),)),
        commands.RemoveTunnelPeerV4("hub", peer.name, peer.public_key),
        commands.RotateTunnelKey("hub", key, peer.public_key),
    ]
    grant = partial(records.Grant, random.randbytes(32).hex(), service="hub", name=name)
    person = records.Identity("https://id.example.com", pick("ab"))
    by = pick(held(story, "grant") or [grant(kinds.LINK)])
    sign_in = pick([it for it in held(story, "grant") if it.kind is kinds.SIGN_IN] or [by]).hash
    devices = tuple(each.public_key for each in held(story, "peer_profile") if each.identity)
    rule = (pick(("10.1.0.20/32", "10.1.5.0/24", "hub")),), pick(((), ("22/tcp", "53/udp")))
    return [
        *changes,
        add(name, key, default_lifetime_ms=pick((0, lifetime_ms)), **terms),
        commands.SetTunnelDefaults("hub", client, lifetime_ms, pick((0, HOUR_MS))),
        *[commands.AllowAccess("hub", group, *rule, pick(("", "any", "none")))] * 2,
        pick([commands.RevokeAccess("hub", group, *rule)] * 3 + [commands.EndAccess("hub")]),
        commands.AddGrant(grant(kinds.INVITATION, **terms), lifetime_ms),
        commands.AddGrant(grant(kinds.LINK), lifetime_ms),
        commands.AddGrant(grant(kinds.SIGN_IN), lifetime_ms, by.hash),
        commands.AddGrant(grant(kinds.SIGN_IN, identity=person, claims=(group,)), lifetime_ms),
        commands.RevokeGrants(by.name, pick(("", "hub"))),
        *[commands.AddPeerByGrant(by.hash, add(by.name, key), 3 if by.identity else 0)] * 2,
        commands.ChangePeerByGrant(sign_in, pick(changes), peer.allowed_ips, is_staff=False),
        commands.ChangePeerByGrant(sign_in, pick(changes), peer.allowed_ips, is_staff=True),
        commands.RenewDevices(sign_in, devices, lifetime_ms, group),
    ]


def people_commands(story, random):
    """Return the commands of level 5 for people, their devices, passkeys and secrets."""
    pick = random.choice
    kinds = records.GrantKind
    name = f"device-{random.randrange(99)}"
    key = b64encode(random.randbytes(32)).decode()
    group = pick(("", "staff", "guests"))
    lifetime_ms = pick((9000, 99 * HOUR_MS))
    guest = records.Identity.local(pick(("ada", "bob")))
    employee = records.Identity("https://id.example.com", pick("ab"))
    person = pick((guest, employee, employee))

    unknown = records.TunnelPeer("hub", name, key, ())
    peer = pick([each for each in held(story, "tunnel_peer") if not each.is_removed] or [unknown])
    add = partial(commands.AddTunnelPeerV4, "hub", networks=("10.8.0.0/24",))
    change = pick(
        (
            add(peer.name, peer.public_key, group=group),
            add(peer.name, peer.public_key, unset=("group",)),
            add(name, peer.public_key, renames=True),
            commands.RotateTunnelKey("hub", key, peer.public_key),
        )
    )

    grant = partial(records.Grant, random.randbytes(32).hex(), service="hub", name=guest.subject)
    grants = held(story, "grant") or [grant(kinds.LINK)]
    by = pick(grants)
    sign_in = pick([each for each in grants if each.kind is kinds.SIGN_IN] or [by]).hash
    link = pick([each for each in grants if each.may_enrol] or [by]).hash
    invitation = grant(kinds.INVITATION, name=name, group=group, invitee=person, sponsor=guest)
    passkey = records.Passkey(pick("xy"), guest, "vpn.example.com", b"credential", 0)
    by_passkey = grant(kinds.SIGN_IN, passkey=passkey.id)
    devices = tuple(each.public_key for each in held(story, "peer_profile") if each.identity)
    decide = partial(commands.ChangePerson, person, person.subject)
    return [
        change,
        add(name, key, group=group),
        decide(group, pick((0, lifetime_ms)), pick((None, 2))),
        decide(unset=(pick(("group", "expires", "device_limit")),), is_suspended=False),
        decide(is_suspended=pick((False, True)), removes_devices=random.random() < 0.2),
        commands.VouchForPerson(employee, employee.subject, pick((group, group, None)), ("it",)),
        *[commands.AssignDevice("hub", peer.public_key, pick((person, person, None)))] * 2,
        commands.AddGrant(invitation, lifetime_ms),
        commands.AddGrant(grant(kinds.LINK, may_enrol=True), 99 * HOUR_MS),
        commands.AddPeerByGrant(by.hash, add(by.name, key), 3 if by.identity else 0, True),
        commands.ChangePeerByGrant(sign_in, change, peer.allowed_ips, False, True),
        commands.RenewDevices(sign_in, devices, lifetime_ms, group),
        commands.AddPasskey(passkey, commands.AddGrant(by_passkey, lifetime_ms, link)),
        commands.UsePasskey(commands.AddGrant(by_passkey, lifetime_ms), story.now, 0),
        commands.RevokePasskeys(pick("xyz")),
        commands.StoreSecret(pick(("acme/account", "token")), pick((b"", b"sealed"))),
        commands.RecordFiles((records.IssuedFile("hub", peer.public_key, random.randbytes(28)),)),
    ]


def event_commands(tasks, task_id, token, random):
    """Return the commands of level 6 for the Reactor's events, and for removing many tasks."""
    pick = random.choice
    action = commands.NewTask(tasks[0].payload, "_reactor", key=f"event-{random.randrange(30)}")
    return [
        commands.PushBeaconEvent((action,), pick(("web-1", "web-2"))),
        commands.PushClusterEvent((action,)),
        commands.AckAction(task_id, token, b"null"),
        commands.RemoveMatchingTasks(pick(("dead", "done")), pick(QUEUES)),
    ]


def approval_commands(story, random):
    """Return the commands of level 6 for approvals, origins, seals and the connection log."""
    pick = random.choice
    kinds = records.GrantKind
    key = b64encode(random.randbytes(32)).decode()
    lifetime_ms = pick((9000, 99 * HOUR_MS))
    employee = records.Identity("https://id.example.com", pick("ab"))
    moved = records.Identity("https://login.example.com", pick("ab"))

    unknown = records.TunnelPeer("hub", "unknown", key, ())
    peer = pick([each for each in held(story, "tunnel_peer") if not each.is_removed] or [unknown])
    change = partial(commands.AddTunnelPeerV4, "hub", peer.name, peer.public_key)
    devices = tuple(each.public_key for each in held(story, "peer_profile") if each.identity)
    grant = partial(records.Grant, random.randbytes(32).hex(), service="hub", name=peer.name)
    endpoint = f"192.0.2.{random.randint(1, 3)}:51820"
    sighting = records.PeerSighting("hub", peer.public_key, endpoint, 1 + story.now // 1000)
    return [
        commands.MarkUnchecked((employee,), pick((False, True))),
        commands.ClearUnchecked((employee,)),
        commands.StartLifetimes("hub", devices, lifetime_ms),
        commands.MovePerson(employee, moved, moved.subject),
        commands.VouchForPerson(employee, employee.subject, "", is_unmapped=True),
        commands.AssignDevice("hub", peer.public_key, pick((employee, None)), "", True),
        commands.AssignDevice("hub", peer.public_key, employee, "", True, is_same_human=True),
        change(unset=("group",), copies_nothing=True),
        change(default_lifetime_ms=lifetime_ms, renews=True),
        commands.AddGrant(grant(kinds.INVITATION, replaces=peer.public_key), lifetime_ms),
        commands.AddGrant(grant(kinds.LINK, origin="node-1"), lifetime_ms),
        commands.Reseal("", (commands.NewSeal("token", b"sealed", b"SEALED"),)),
        *[commands.SetLogRetention(pick((0, 24 * HOUR_MS, 24 * HOUR_MS, 720 * HOUR_MS)))] * 2,
        *[commands.RecordSightings((sighting,))] * 3,
    ]


def job_commands(task_id, token, random):
    """Return the commands of level 7 for periods and long texts."""
    pick = random.choice
    job = commands.NewTask(b"0", "backup", key=f"nightly-{random.randrange(30):02}")
    period = ("nightly", pick((1000, 99 * HOUR_MS)), pick((False, True)))
    return [
        *[commands.PushPeriod((job,), *period)] * 3,
        commands.AckWithLongResult(task_id, token, b'"%s"' % (b"x" * 2000)),
        commands.FailWithLongError(task_id, token, "x" * 2000, None),
    ]


def connection_log_commands(story, random):
    """Return the commands of level 7 for the connection log."""
    pick = random.choice
    keys = [each.public_key for each in held(story, "tunnel_peer")]
    key = pick(keys or [b64encode(random.randbytes(32)).decode()])
    sighting = records.PeerSighting("hub", key, "192.0.2.1:51820", 1 + story.now // 1000)
    return [
        commands.SetLogRetentionV7(pick((0, 24 * HOUR_MS, 720 * HOUR_MS))),
        *[commands.RecordSightingsV7((sighting,))] * 3,
        commands.EraseConnections(records.Identity("https://id.example.com", pick("ab"))),
    ]


def policy_commands(story, random):
    """Return the commands of level 8 for whole policies, of which one comes too late."""
    pick = random.choice
    stored = [*held(story, "tunnel_access"), *held(story, "unused_names")]
    present = stored[0].policy if stored else records.AccessPolicy()
    names = (
        records.NamedNetworks("office", ("10.1.0.0/24", "fd01::/64")),
        records.NamedNetworks("payroll", (pick(("10.1.0.20/32", "10.1.0.21/32")),)),
    )
    restricted = records.AccessPolicy(
        default=pick(("none", "any", "group:staff")),
        rules=(
            records.AccessRule("finance", "payroll", "443/tcp"),
            records.AccessRule("staff", "office", "", pick(((), ("payroll",)))),
        ),
        names=names,
        inclusions=pick(((), (records.Inclusion("finance", "staff"),))),
        expectations=pick(((), (records.Expectation("finance", "payroll", True, "443/tcp"),))),
    )
    return [
        *[commands.SetAccess("hub", restricted, present.digest)] * 3,
        commands.SetAccess("hub", records.AccessPolicy(names=names), present.digest),
        commands.SetAccess("hub", restricted, "outdated"),
    ]


def dns_and_lifetime_commands(story, random):
    """Return the commands of level 8 for the hub's DNS and the devices' lifetime."""
    pick = random.choice
    forwards = (records.NamedAddresses("ad.example.com", ("10.1.0.54",)),)
    servers = (records.NamedAddresses(pick(("files", "wiki.example.com")), ("10.1.0.9",)),)
    dns = records.TunnelDns("hub", "10.8.0.1", "vpn.internal", ("10.1.0.53",), forwards, servers)
    keys = [each.public_key for each in held(story, "tunnel_peer")]
    key = pick(keys or [b64encode(random.randbytes(32)).decode()])
    issued = records.IssuedFile("hub", key, random.randbytes(28), name_servers=("10.8.0.1",))
    devices = tuple(each.public_key for each in held(story, "peer_profile") if each.identity)
    lifetime_ms = pick((9000, 99 * HOUR_MS))
    return [
        *[commands.SetTunnelDns("hub", pick((dns, dns, None)))] * 2,
        commands.RecordFiles((issued,)),
        commands.ShortenLifetimes("hub", devices, lifetime_ms),
        commands.RecordLifetime(records.DeviceLifetime("hub", lifetime_ms)),
    ]


def kv_commands(story, random):
    """Return the commands of level 9 for the key-value store. A story's entries have term 0."""
    pick = random.choice
    key = pick(("cursor", "import/a", "import/ü"))
    versions = [each.version for each in held(story, "key_value")]
    conditions = (pick((None, None, 0, *versions)), pick((None, 0, 0, 1)))
    return [
        *[commands.PutValue(key, pick(("", "17", "Zoë\n")), *conditions)] * 6,
        *[commands.DeleteValue(key, *conditions)] * 2,
    ]


def comment_and_following_commands(story, random):
    """Return the commands that set the fields of level 9 in a policy and in the hub's DNS."""
    pick = random.choice
    stored = [*held(story, "tunnel_access"), *held(story, "unused_names")]
    present = stored[0].policy if stored else records.AccessPolicy()
    policy = records.AccessPolicy(
        default="none",
        rules=(records.AccessRule("finance", "payroll", "443/tcp", comment="Gehälter"),),
        names=(records.NamedNetworks("payroll", (pick(("10.1.0.20/32", "10.1.0.21/32")),)),),
        expectations=(records.Expectation("", "payroll", False, only=("finance",)),),
    )
    servers = (records.NamedAddresses("pay", (), follows="payroll"),)
    dns = records.TunnelDns(
        "hub", "10.8.0.1", "vpn.internal", ("10.1.0.53",), (), servers, without=("guests",)
    )
    return [
        *[commands.SetAccess("hub", policy, present.digest)] * 3,
        *[commands.SetTunnelDns("hub", dns)] * 3,
    ]


def slot_commands(story, random):
    """Return the commands of level 10 for writes within a slot. Some of them come too late."""
    pick = random.choice
    key = pick(("cursor", "import/a"))
    slot = pick(("importer", "exporter"))
    counters = [each.counter for each in held(story, "slot") if each.name == slot]
    counter = max(counters, default=1) + pick((0, 1, 1, 1))
    conditions = (pick((None, None, 0)), None)
    return [
        *[commands.PutValueInSlot(key, pick(("17", "Zoë")), *conditions, slot, counter)] * 12,
        *[commands.DeleteValueInSlot(key, *conditions, slot, counter)] * 4,
    ]


def handover_commands(story, random):
    """Return the handovers of level 10, which drop a device's own group or end its key."""
    pick = random.choice
    keys = [each.public_key for each in held(story, "tunnel_peer") if not each.is_removed]
    placeholder = b64encode(random.randbytes(32)).decode()
    person = pick((records.Identity.local("ada"), records.Identity.local("bob"), None))
    assign = partial(commands.AssignDevice, "hub", pick(keys or [placeholder]), person)
    return [
        assign(copies_nothing=True, drops_group=True),
        assign(copies_nothing=True, placeholder_key=placeholder),
        assign(copies_nothing=True, drops_group=True, placeholder_key=placeholder),
    ] * 2


def exchange_commands(story, random):
    """Return the commands of level 11 by which a worker reports and claims at once."""
    pick = random.choice
    slot = pick(("worker-a", "worker-b"))
    counters = [each.counter for each in held(story, "slot") if each.name == slot]
    counter = max(counters, default=1) + pick((0, 1, 1, 1))
    claim = commands.ClaimInSlot(
        "worker",
        pick(("", *QUEUES)),
        pick(HOSTS),
        pick((1000, HOUR_MS)),
        pick((1, 3)),
        delivery=pick("ab"),
        oldest=pick((False, True)),
        slot=slot,
        counter=counter,
    )
    leased, _ = story.machine.list_tasks(state="leased")
    reports = tuple(
        pick(
            (
                commands.AckTask(task.id, task.token, b'"done"'),
                commands.FailTask(task.id, task.token, "failed", None),
                commands.ReturnTask(task.id, task.token),
            )
        )
        for task in leased[:3]
    )
    return [claim, commands.Exchange("", reports, pick((claim, claim, None)))] * 6


def joint_commands(story, random):
    """Return the hub's commands of level 11, most of which make several changes in one entry."""
    pick = random.choice
    guest = records.Identity.local(pick(("ada", "bob")))
    employee = records.Identity("https://id.example.com", pick("ab"))
    keys = [each.public_key for each in held(story, "tunnel_peer") if not each.is_removed]
    new_key = b64encode(random.randbytes(32)).decode()
    key = pick(keys or [new_key])
    event = commands.RecordEvent("elected", "node-1", 1, "", "", story.now)

    decide = partial(commands.ChangePerson, guest, guest.subject)
    assignment = commands.AssignDevice(
        "hub",
        key,
        pick((guest, employee, None)),
        copies_nothing=True,
        placeholder_key=new_key,
        only_leavers_key=True,
        drops_owner=pick((False, True)),
    )
    renaming = decide(new_name=pick(("Ada L.", "Bob M.")))
    addition = commands.AddTunnelPeerV4(
        "hub", f"device-{random.randrange(99)}", new_key, networks=("10.8.0.0/24",), owner="Zoë"
    )
    stored = [*held(story, "tunnel_access"), *held(story, "unused_names")]
    present = stored[0].policy if stored else records.AccessPolicy()
    policy = records.AccessPolicy(
        default="none", rules=(records.AccessRule("staff", pick(("hub", "10.1.0.20/32"))),)
    )
    saving = commands.SetAccess(
        "hub", policy, present.digest, source=pick(("file", "edit")), closes=pick((False, True))
    )
    return [
        assignment,
        renaming,
        decide(removes_devices=True, deletes=True),
        *[commands.ChangeTogether("asked", (renaming, assignment), (event,), b"{}")] * 3,
        *[commands.ChangeWithHistory((addition, saving), (event,))] * 3,
        commands.RecordClaimMapping(records.ClaimMapping(pick(((), ("hub",))))),
    ]


def ordered_queue_commands(story, tasks, random):
    """Return the queue's commands of level 12: slots, a host's order, and detached work."""
    pick = random.choice
    slot = pick(("producer", "fleet"))
    counters = [each.counter for each in held(story, "slot") if each.name == slot]
    counter = max(counters, default=1) + 1
    claim = pick((commands.ClaimInSlot, commands.ClaimInOrder))(
        "worker",
        pick(QUEUES),
        pick(HOSTS),
        pick((1000, HOUR_MS)),
        pick((1, 3)),
        delivery="a",
        slot=slot,
        counter=counter,
        detaches=pick((False, True)),
    )
    leased, _ = story.machine.list_tasks(state="leased")
    task_id, token = pick([(each.id, each.token) for each in leased] or [("1", 1)])
    dead, _ = story.machine.list_tasks(state="dead")
    exit_code = b'{"exit_code":%d,"stdout":""}' % pick((0, 1))
    report = pick(
        (
            commands.AckTask(task_id, token, exit_code),
            commands.AckWithSubstitute(task_id, token, b'"a set"', "it is no JSON"),
            commands.PostponeTask(task_id, token, "the host is down", 500),
        )
    )
    return [
        *[commands.PushInSlot(tasks, slot, counter)] * 4,
        *[claim] * 8,
        *[report] * 8,
        *[commands.Exchange("", (report,), claim)] * 4,
        *[commands.DetachTask(task_id, token, "handle", pick((0, 9000)))] * 4,
        commands.CancelTask(task_id, abandons=True),
        *[commands.RetryTask(pick(dead).id if dead else "1", pick((False, True)), True)] * 2,
        commands.SweepTasks("dead", pick(QUEUES), "", in_place=True),
        commands.SetRetention(24 * HOUR_MS, 60_000, is_upper_bound=pick((False, True))),
    ]


def schedule_commands(story, random):
    """Return the commands of level 12 for the services' schedules."""
    pick = random.choice
    service = pick(("backup", "mail"))
    now_s = 1_800_000_000 + story.now // 1000
    choices = [commands.BeginSchedule(service, pick(("0 * * * * UTC", "@daily UTC")), now_s)] * 3
    for each in held(story, "schedule"):
        due = (max(now_s, each.since_s + 1), pick((0, 0, 2)), pick((False, True)), HOUR_MS, 3)
        choices += [commands.PushRun(each.service, each.timetable, each.since_s, *due)] * 5
    return [*choices, commands.EndSchedule(service)]


def trial_commands(story, random):
    """Return the commands of level 12 for a push and its trial."""
    pick = random.choice
    pushed = [each.version for each in held(story, "statement") if each.kind == "config"]
    newest = max(pushed, default=0)
    names = ("db", "shop", "worker")
    to = max((it.version for it in held(story, "trial") if it.state == "good"), default=0)
    fallback = records.Fallback(to, 1, random.randbytes(32), b"f" * 64) if to else None
    fallback = pick((fallback, fallback, None))
    push = commands.BeginTrial(
        newest + 1,
        1,
        random.randbytes(32),
        b"s" * 64,
        tuple(random.sample(names, pick((0, 1, 1, 2)))),
        fallback,
        "" if fallback else "it has no way back",
        no_revert=not fallback and pick((False, True)),
        migrating=pick(((), ("shop",))),
    )
    end = partial(commands.EndTrial, newest or 1)
    return [
        *[push] * 8,
        *[end()] * 3,
        *[end("shop: it has exited")] * 4,
        end("shop: it has exited", "a rollback would be refused"),
        end(stopped=(pick(names),), has_run=pick((False, True))),
        commands.NotePreparation(newest or 1, pick(names)),
        *[commands.NoteMigration(newest or 1, "shop")] * 2,
    ]


def holder_commands(story, random):
    """Return the hub's commands of level 12, which keep each key with one person."""
    pick = random.choice
    guest = records.Identity.local(pick(("ada", "bob")))
    employee = records.Identity("https://id.example.com", pick("ab"))
    person = pick((guest, employee))
    keys = [each.public_key for each in held(story, "tunnel_peer") if not each.is_removed]
    new_key = b64encode(random.randbytes(32)).decode()
    name = f"device-{random.randrange(99)}"
    group = pick(("", "staff"))
    addition = commands.AddTunnelPeerV4(
        "hub", name, new_key, networks=("10.8.0.0/24",), group=group, has_one_holder=True
    )
    invitation = records.Grant(
        random.randbytes(32).hex(),
        records.GrantKind.INVITATION,
        service="hub",
        name=name,
        group=group,
        invitee=guest,
    )
    give = partial(commands.GiveDevice, "hub", pick(keys or [new_key]), pick((person, None)))
    return [
        *[commands.AddDeviceOfPerson(addition, person, person.subject)] * 3,
        give(),
        *[give(drops_group=pick((False, True)), placeholder_key=new_key)] * 2,
        commands.AddGrant(invitation, 99 * HOUR_MS, has_one_holder=True),
        commands.ChangePerson(person, person.subject, "finance", drops_own_groups=True),
        commands.VouchForPerson(employee, pick(("Ann", "Anne")), "staff", keeps_names=True),
        commands.MovePerson(guest, employee, employee.subject, keeps_names=True),
        *[commands.TellTime(1_800_000_000_000 + 2 * story.now, pick((False, True)))] * 2,
    ]


def bulk_story():
    """Return a story whose records are so large or so many that changes reach their bounds."""
    story, large = Story(), b'"%s"' % (b"x" * 250_000)
    for number in range(36):
        task = commands.NewTask(large, key=f"key-{number}", max_attempts=1)
        story.entry((f"push-{number}", commands.PushTasks((task,))))
    keys = [commands.NewTask(b"0", key=f"key-{number}") for number in range(37)]
    story.entry(("keys", commands.PushTasks(tuple(keys))))
    story.entry(*[("", commands.ClaimTasks("worker", "", "", 1000, 2))] * 18)
    story.entry(("", commands.PushTasks((commands.NewTask(b"0"),) * 300)))
    story.entry(("", commands.ClaimTasks("worker", "", "", 1000, 1000)))
    for duration_ms in (2 * HOUR_MS, 48 * HOUR_MS):
        story.wait(duration_ms)
        story.mark()
    return story.steps


if __name__ == "__main__":
    stories = [bulk_story(), *(random_story(int(seed)) for seed in sys.argv[1:])]
    sys.stdout.buffer.write(msgspec.msgpack.encode(stories))
