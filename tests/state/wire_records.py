"""One example, or a few, of every record of the state, for the fixtures of its encodings."""

from typing import Any

from nefia.state.records import (
    AccessPolicy,
    AccessRule,
    AnswerOutcome,
    ApplicationOutcome,
    ApplicationPart,
    ApplicationState,
    Calendar,
    CalendarPhase,
    ClaimMapping,
    ClientSettings,
    Counters,
    DeadTaskFate,
    DeadTaskKeeping,
    Denial,
    Detached,
    DeviceLifetime,
    DisabledKey,
    Event,
    Expectation,
    Fallback,
    Grant,
    GrantKind,
    HostOrder,
    Identity,
    Inclusion,
    IssuedFile,
    KeyValue,
    KvOutcome,
    KvRefusal,
    LeasesOutcome,
    LoggedConnection,
    LogRetention,
    Memory,
    NamedAddresses,
    NamedNetworks,
    Outcome,
    OvertakenOutcome,
    Passkey,
    PeerProfile,
    PeerSighting,
    Period,
    Person,
    PolicyBase,
    PushedOutcome,
    QueueLevel,
    Record,
    RedoneTask,
    Refusal,
    Request,
    Schedule,
    SealedSecret,
    Session,
    SessionOutcome,
    Slot,
    SpentKey,
    StateLimit,
    Statement,
    StoppingOutcome,
    SuccessBlock,
    SweepOutcome,
    Task,
    TaskPlace,
    TaskRetention,
    TasksOutcome,
    TaskState,
    TimeOutcome,
    Trial,
    TunnelAccess,
    TunnelDefaults,
    TunnelDns,
    TunnelOutcome,
    TunnelPeer,
    UncheckedPerson,
    UnusedNames,
)

SESSION = Session(
    id="0011aabbccddeeff",
    host="web-1",
    root="/",
    cwd="/srv",
    user="root",
    shell="sh",
    labels={"env": "prod", "": "é"},
    created_ms=5,
    last_used_ms=70_000,
    ttl_end_ms=3_600_005,
    idle_timeout_ms=60_000,
)


def task(number: int, state: TaskState, **other: Any) -> Task:
    fields: dict[str, Any] = {
        "queue": "mail",
        "host": "",
        "payload": b'{"to": 1}',
        "priority": -5,
        "run_at_ms": 1_000,
        "attempt": 1,
        "max_attempts": 3,
        "key": "once",
        "worker": "w-1",
        "token": 2**41,
        "lease_expires_ms": 31_000,
        "result": b"",
        "error": "",
        "created_ms": 1_000,
        "updated_ms": 1_500,
        "finished_ms": 0,
    }
    return Task(number=number, state=state, **fields | other)


PEER = TunnelPeer("wg0", "laptop", "A" * 43 + "=", ("10.77.0.2/32",), bytes(48), "[::1]:7", 25, 9)
DISABLED = DisabledKey(PEER.public_key)
SIGHTING = PeerSighting("wg0", PEER.public_key, "192.0.2.7:4711", 1_790_000_000)
CLIENT = ClientSettings(("192.168.1.0/24",), ("192.168.1.53",), 1280, 0)
IDENTITY = Identity("https://id", "7")
PROFILE = PeerProfile("wg0", PEER.public_key, "Anna", "staff", CLIENT, 9, IDENTITY, True)
GRANT = Grant("0" * 64, GrantKind.SIGN_IN, "wg0", "Anna", 7, 8, IDENTITY, ("staff",))
DEFAULTS = TunnelDefaults("wg0", ClientSettings(dns=()), 7, 8, 9)
ACCESS = TunnelAccess("wg0", "group:staff", (AccessRule("staff", "10.1.0.0/16", "443/tcp"),))
DNS = TunnelDns(
    service="wg0",
    address="10.77.0.1",
    domain="vpn.internal",
    upstreams=("10.1.0.53",),
    forwards=(NamedAddresses("ad.example.com", ("10.1.0.5",)),),
    servers=(NamedAddresses("files", ("10.1.0.20", "fd00::20")),),
)
POLICY = AccessPolicy(
    default="none",
    rules=(*ACCESS.rules, AccessRule("staff", "any", excluded=("payroll",))),
    names=(NamedNetworks("payroll", ("10.1.0.20/32",)),),
    inclusions=(Inclusion("finance", "staff"),),
    expectations=(Expectation("staff", "payroll", reaches=False, ports="22/tcp"),),
)
STATEMENT = Statement("config", 3, 1_790_000_000, b"{}", b"\x03" * 64)
FALLBACK = Fallback(1, 1_790_000_000, b"\x05" * 32, b"\x06" * 64)

OUTCOMES: tuple[Outcome, ...] = (
    SessionOutcome(SESSION),
    TasksOutcome((task(7, TaskState.LEASED),), (True,)),
    TasksOutcome((), ()),
    TimeOutcome(),
    SweepOutcome(3, 2, "17"),
    Refusal("conflict", "Task 7 is done already."),
    ApplicationOutcome(b"\x00\xff"),
    TunnelOutcome(PEER, True),
    Denial("used"),
    KvOutcome(7),
    PushedOutcome(5, ((1, 4, TaskState.DONE),)),
    KvRefusal("not_found", 'There is no key "a/b".'),
    AnswerOutcome(b"{}"),
    LeasesOutcome(((7, 41), (9, 42))),
    OvertakenOutcome(3, 1, None, (7, 9)),
    StoppingOutcome(3, 3, None, (7, 9)),
)

PASSKEY = Passkey("1f", Identity.local("ada"), "vpn.example.com", b"key", 7, 1, 2)
ISSUED_FILE = IssuedFile("wg0", "A" * 43 + "=", b"\x01" * 28)
LIFETIME = DeviceLifetime("wg0", 60_000)
MAPPING = ClaimMapping(("wg0",))
PERIOD = Period(3, "report", 604_800_000)

RECORDS: tuple[Record, ...] = (
    Counters(90, 80_000, 12, 2**41, 80_001, 3, 3_600_000, 60_000, 2, True),
    SESSION,
    *(task(number, state) for number, state in enumerate(TaskState, 1)),
    *(Request(f"r-{n}", b"\x01" * 16, 3_680_000, each) for n, each in enumerate(OUTCOMES)),
    Request("r-d", b"\x01" * 16, 3_680_000, TasksOutcome((), ()), "d-1"),
    Event(3, 9, 2, "elected", "node-1", "it timed out", "", 500, 1_790_000_000_000),
    Memory("wg0", "key=", "192.0.2.7:51820", 700),
    PEER,
    ApplicationState("counter", 12, b"\x02" * 32),
    ApplicationPart(b"\x00\xff", True),
    ApplicationPart(b""),
    StateLimit(64 << 20, 5),
    DISABLED,
    SIGHTING,
    STATEMENT,
    PROFILE,
    DEFAULTS,
    GRANT,
    PASSKEY,
    ACCESS,
    ISSUED_FILE,
    LogRetention(3_600_000),
    LoggedConnection("wg0", "A" * 43 + "=", 2, "192.0.2.7:1", 3, 4, 5, 6, "pc", ("10.8.0.2/32",)),
    SealedSecret("acme/account", b"\x04" * 17),
    Person("https://id", "7", "Anna", "guests", 9, 2, True, True, "staff"),
    Person("local", "Jon", "John", is_suspended=True, former_names=("Jon",), is_deleted=True),
    UncheckedPerson(IDENTITY, 9, True),
    PERIOD,
    LIFETIME,
    TunnelAccess.of("wg1", POLICY),
    UnusedNames("wg2", POLICY.names),
    DNS,
    KeyValue("a/b", "1042", 7),
    IssuedFile("wg1", "A" * 43 + "=", b"1234", "", ("10.77.0.1",)),
    Slot("5e", 2, Request("r-s", b"\x01" * 16, 3_680_000, KvOutcome(7))),
    PolicyBase("wg0", POLICY, "7c"),
    TaskRetention(is_upper_bound=True),
    QueueLevel(13),
    SpentKey(86_400_000, "5e" * 16, "mail", 4, b"\x01" * 14),
    DeadTaskFate(4, is_made_good=True),
    RedoneTask(4),
    SuccessBlock(600_000, 0, b"\x04"),
    DeadTaskKeeping(dropped=3),
    MAPPING,
    HostOrder("default", "web-1", 70_000, 3),
    TaskPlace(4, 60_000),
    Detached(4, "run:boot", 60_000, 70_000, is_cancelled=True),
    Trial(3, ("web",), "failed", FALLBACK, "a secret", True, ("web",), "exit code 1", 2, ("web",)),
    Schedule("backup", "30 4 * * * UTC", 1_790_000_000, 1_789_990_000, 2, 60_000),
    Calendar(70_000, 1_790_000_000_000, CalendarPhase.SETTLING, 90_000, (1, 86_400_000)),
    Person("https://id", "8", "Thomas", former_names=("Tom",), is_unpinned=True),
)
