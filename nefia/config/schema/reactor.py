"""The keys of `kind: reactor`: its listener and its rules.

A rule has a `match` and a list of actions to `do`. Text in an action is a template, in which
`${host}` or `${data.disk.mount}` stands for a field of the event, and `$$` for a dollar sign.
"""

import json
import re
from pathlib import Path
from typing import TypeAlias
from urllib.parse import urlsplit

from attrs import field, frozen

from nefia.base.text import InvalidValue, format_address, is_loopback, is_printable, parse_address
from nefia.config.schema.keys import (
    BIND_ADDRESS,
    PATH,
    TEXT,
    Items,
    Kind,
    Pairs,
    Scalar,
    Section,
    Texts,
    Unusual,
    Variants,
    described,
    duration,
    name_of,
    one_of,
    optional,
    setting,
    shown,
    variant,
    whole_number,
)
from nefia.config.schema.service_base import HEADER_NAME, ServiceBase, header_value, kind_of

MAX_RULES = 100
MAX_ACTIONS = 10
"""The limit for one rule. `MAX_RULES` times this is the most tasks that one write may push."""
MAX_CONDITIONS = 20
MAX_PAYLOAD_FIELDS = 50
MAX_ARGUMENTS = 100
SHORTEST_ACTION = "100ms"
LONGEST_ACTION = "10m"
LONGEST_DELAY = "8760h"
MAX_ATTEMPTS = 1_000
DEFAULT_ATTEMPTS = 500
"""The default for `exec` and `alert`. With the backoff of `services.reactor.outbox`, these attempts
take about six hours."""
MAX_PRIORITY = 1_000_000
MAX_URLS = 100
MAX_PORT = 65_535
MAX_CONNECTIONS = 100_000
MAX_EVENTS_PER_SECOND = 100_000
MAX_HEADERS = 20

TIMESTAMP_HEADER = "X-Nefia-Timestamp"
SIGNATURE_HEADER = "X-Nefia-Signature-256"
KEY_HEADER = "Idempotency-Key"
_OWN_HEADERS = (
    TIMESTAMP_HEADER,
    SIGNATURE_HEADER,
    KEY_HEADER,
    "Content-Length",
    "Transfer-Encoding",
)

SEVERITIES = ("debug", "info", "warning", "error", "critical")
"""From the least to the most severe."""
DEFAULT_SEVERITY = "info"
"""The severity of an event that gives none."""

EVENT_FIELDS = ("id", "type", "host", "severity", "data")

_PLACEHOLDER = re.compile(r"\$(?:(?P<dollar>\$)|\{(?P<place>[^{}$]+)\}|)")
_COMPARISON = re.compile(r"(?P<operator>>=|<=|>|<|==|!=)\s*(?P<operand>.*)", re.DOTALL)
_URL = re.compile(r"https?://[^/\s?#]+[^\s#]*")
_WEBSOCKET_URL = re.compile(
    r"wss?://([^/\s?#:@\[\]]+|\[[0-9a-fA-F:.]+\])(:(?P<port>[0-9]{1,5}))?(/[^\s#]*)?", re.ASCII
)

Place: TypeAlias = tuple[str, ...]
"""The path to a field of an event, such as ("data", "disk", "mount")."""


@frozen
class Template:
    """Literal text and field paths, in order. A path alone keeps the field's JSON type."""

    parts: tuple[str | Place, ...]

    @property
    def is_plain(self) -> bool:
        """True if the template has no placeholder."""
        return all(isinstance(part, str) for part in self.parts)


NOTHING = Template(("",))

Rendered: TypeAlias = Template | int | bool
"""A value in a payload. Numbers and booleans are taken literally."""


@frozen
class Condition:
    """A test on one field. `operator` is a comparison, or "glob" for text with wildcards."""

    operator: str
    operand: str | int | float | bool | None
    number: int | None = field(default=None, repr=False)
    """For unquoted digits such as 007, the number 7. The field may equal either form."""


def parse_template(text: str) -> Template:
    """Parse a value from a rule. Raises ValueError with a message for the operator."""
    parts: list[str | Place] = []
    literal = ""
    end = 0
    for match in _PLACEHOLDER.finditer(text):
        literal += text[end : match.start()]
        end = match.end()
        if match["place"] is not None:
            if literal:
                parts.append(literal)
            parts.append(_place(match["place"]))
            literal = ""
        elif match["dollar"]:
            literal += "$"
        else:
            raise InvalidValue(
                f"{shown(text)} has a lone dollar sign; write ${{data.mount}} for a field of the "
                "event, or $$ for a dollar sign"
            )
    literal += text[end:]
    if literal or not parts:
        parts.append(literal)
    return Template(tuple(parts))


def _place(text: str) -> Place:
    place = tuple(text.split("."))
    if place[0] not in EVENT_FIELDS or (place[0] != "data" and len(place) > 1) or "" in place:
        raise InvalidValue(
            f'"${{{text}}}" is not a field of an event; write one of '
            f"{', '.join(f'${{{name}}}' for name in EVENT_FIELDS)} or ${{data.NAME}}"
        )
    return place


def parse_condition(raw: Scalar) -> Condition:
    """Parse a value from a rule. Raises ValueError with a message for the operator."""
    if isinstance(raw, bool | int):
        return Condition("==", raw)
    if isinstance(raw, Unusual):
        raise InvalidValue(
            f'{shown(raw)} is not text; write the value in quotes, such as ">= 0.5" or "== 0.5"'
        )
    match = _COMPARISON.fullmatch(raw)
    if match is None:
        return Condition("glob", raw)
    operator = match["operator"]
    operand = _operand(match["operand"].strip())
    is_number = isinstance(operand, int | float) and not isinstance(operand, bool)
    if operator not in ("==", "!=") and not is_number:
        raise InvalidValue(
            f'{shown(raw)} does not compare with a number; write one, such as ">= 90"'
        )
    return Condition(operator, operand)


def _text_or_number(digits: str) -> Condition:
    return Condition("glob", digits, int(digits))


def _operand(text: str) -> str | int | float | bool | None:
    """Return `text` as a JSON number, boolean or null if it is one, and otherwise unchanged."""
    try:
        value = json.loads(text, parse_constant=lambda _: text)
    except ValueError, RecursionError:
        return text
    if isinstance(value, float) and value in (float("inf"), float("-inf")):
        return text
    return value if isinstance(value, bool | int | float | None) else text


def _template(raw: Scalar) -> Template:
    if not isinstance(raw, str):
        raise InvalidValue(f"{shown(raw)} is not text; write it in quotes")
    return parse_template(raw)


def _value(raw: Scalar) -> Rendered:
    return raw if isinstance(raw, bool | int) else _template(raw)


def _webhook(raw: Scalar) -> str:
    if not isinstance(raw, str) or not _URL.fullmatch(raw):
        raise InvalidValue(f'{shown(raw)} is not a URL; write one that begins with "https://"')
    try:
        _ = urlsplit(raw).port
    except ValueError:
        raise InvalidValue(f"has an invalid host or port; ports go up to {MAX_PORT}") from None
    return raw


def why_no_header(name: str) -> str | None:
    """Return why a webhook cannot send this header, as text that follows its location, or None."""
    if not HEADER_NAME.fullmatch(name):
        return "is not a header name; use letters, digits and hyphens"
    if name.lower() in map(str.lower, _OWN_HEADERS):
        return "is a header that nefia sets itself; leave it out"
    return None


def websocket_url(raw: Scalar) -> str:
    """Return `raw` if it is a valid `ws://` or `wss://` URL. Raises ValueError."""
    match = _WEBSOCKET_URL.fullmatch(raw) if isinstance(raw, str) else None
    if match is None or not 1 <= int(match["port"] or 1) <= MAX_PORT:
        raise InvalidValue(
            f'{shown(raw)} is not a WebSocket URL; write one such as "wss://host:9500"'
        )
    return match[0]


def queue_name(raw: Scalar) -> str:
    if not isinstance(raw, str) or not is_printable(raw) or not raw or raw.startswith("_"):
        raise InvalidValue(
            f"{shown(raw)} cannot be a queue here; write a name that does not begin with an "
            "underscore, since such queues are nefia's own"
        )
    return raw


_TEMPLATE = Kind("text, may have `${...}`", _template)
_VALUES = Pairs(Kind("value, may have `${...}`", _value, is_free_text=True), MAX_PAYLOAD_FIELDS)
_CONDITIONS = Pairs(Kind("condition", parse_condition, from_digits=_text_or_number), MAX_CONDITIONS)
_ATTEMPTS = whole_number(1, MAX_ATTEMPTS)
_TIMEOUT = duration(SHORTEST_ACTION, LONGEST_ACTION)

Values: TypeAlias = tuple[tuple[str, Rendered], ...]


@frozen(kw_only=True)
class MatchConfig:
    """The conditions of a rule. An event must meet all that are given."""

    type: str = setting(
        TEXT, "*", "A pattern for the event's `type`, with the wildcards `*`, `?` and `[...]`."
    )
    host: str = setting(TEXT, "*", "A pattern for the event's `host`, with the same wildcards.")
    severity: tuple[str, ...] = field(
        default=(),
        metadata=described(
            Texts(one_of(*SEVERITIES), len(SEVERITIES)),
            "",
            "The event's `severity` must be one of these.",
        ),
    )
    min_severity: str = setting(
        one_of(*SEVERITIES), SEVERITIES[0], "The event's `severity` must be at least this."
    )
    data: tuple[tuple[str, Condition], ...] = field(
        default=(),
        metadata=described(
            _CONDITIONS,
            "",
            "Conditions on fields of the event's `data`, with dots for nested fields. Each is a "
            'value, text with wildcards, or a comparison such as `">= 90"`. A missing field does '
            "not match.",
        ),
    )


@frozen(kw_only=True)
class EnqueueConfig:
    """Pushes a task to a queue."""

    action: str = variant("enqueue", "The kind of action.")
    queue: str = setting(Kind("text", queue_name), "default", "The queue for the task.")
    host: Template = field(
        default=NOTHING, metadata=described(_TEMPLATE, "", "The host that the task is for.")
    )
    priority: int = setting(
        whole_number(-MAX_PRIORITY, MAX_PRIORITY),
        0,
        "Tasks with a higher priority are claimed first.",
    )
    delay: float = setting(
        duration("0s", LONGEST_DELAY), "0s", "How long the task waits before it can be claimed."
    )
    max_attempts: int = setting(_ATTEMPTS, 3, "The task is dead after this many attempts.")
    payload: Values = field(
        default=(),
        metadata=described(
            _VALUES, "", "The fields of the task's payload. Empty: the whole event."
        ),
    )


@frozen(kw_only=True)
class ExecConfig:
    """Runs a command on the leader, with the event on its standard input."""

    action: str = variant("exec", "The kind of action.")
    run: tuple[Template, ...] = field(
        metadata=described(Texts(_TEMPLATE, MAX_ARGUMENTS), None, "The program and its arguments.")
    )
    user: str | None = setting(
        optional(TEXT, absent=None),
        "",
        "The user that the command runs as, with its supplementary groups. Set it, since events "
        "come from the network. Empty: the daemon's user, usually root.",
    )
    group: str | None = setting(
        optional(TEXT, absent=None),
        "",
        "The group that the command runs as. Empty: the user's primary group.",
    )
    timeout: float = setting(
        _TIMEOUT, "30s", "A command that runs longer is killed, and the attempt has failed."
    )
    max_attempts: int = setting(
        _ATTEMPTS,
        DEFAULT_ATTEMPTS,
        "The maximum number of attempts. With backoff, 80 take about an hour.",
    )


@frozen(kw_only=True)
class AlertConfig:
    """Sends an alert to a webhook, or writes it to the leader's log."""

    action: str = variant("alert", "The kind of action.")
    webhook: str = setting(
        optional(Kind("URL", _webhook), absent=""),
        "",
        "The URL to which the alert is posted as JSON. Empty: it goes to the leader's log.",
    )
    payload: Values = field(
        default=(),
        metadata=described(
            _VALUES, "", "The fields of the JSON body. Empty: the rule's name and the event."
        ),
    )
    headers: tuple[tuple[str, str], ...] = field(
        default=(),
        metadata=described(
            Pairs(Kind("text", header_value), MAX_HEADERS),
            "",
            "Extra HTTP headers for the request.",
        ),
    )
    headers_file: Path | None = setting(
        optional(PATH, absent=None),
        "",
        "A file of secret headers, one `Name: value` a line. Other users must not be able to "
        "read it.",
    )
    secret_file: Path | None = setting(
        optional(PATH, absent=None),
        "",
        "A file with the secret that signs requests (HMAC-SHA-256). Other users must not be able "
        "to read it. Empty: requests are unsigned.",
    )
    timeout: float = setting(_TIMEOUT, "10s", "How long the webhook may take to answer.")
    max_attempts: int = setting(
        _ATTEMPTS,
        DEFAULT_ATTEMPTS,
        "The maximum number of attempts. With backoff, 80 take about an hour.",
    )


ActionConfig: TypeAlias = EnqueueConfig | ExecConfig | AlertConfig

ACTIONS: dict[str, type[ActionConfig]] = {
    "enqueue": EnqueueConfig,
    "exec": ExecConfig,
    "alert": AlertConfig,
}


@frozen(kw_only=True)
class RuleConfig:
    name: str = field(
        metadata=described(name_of("a rule"), None, "The rule's name, unique in this Reactor.")
    )
    match: MatchConfig = field(
        factory=MatchConfig,
        metadata=described(
            Section(MatchConfig), "", "The events that the rule applies to. Empty: all."
        ),
    )
    do: tuple[ActionConfig, ...] = field(
        metadata=described(
            Variants("action", ACTIONS, MAX_ACTIONS),
            None,
            "The actions. All of them run for each matching event.",
        )
    )


_CONNECTIONS = whole_number(1, MAX_CONNECTIONS)


@frozen(kw_only=True)
class ReactorConfig(ServiceBase):
    """Runs rules on events from managed hosts and from the cluster itself."""

    is_external = False

    kind: str = kind_of("reactor")
    listen: str = setting(
        optional(BIND_ADDRESS, absent=""),
        "",
        "The `host:port` on which the leader accepts events from beacons. Empty: the Reactor "
        "handles only the cluster's own events.",
    )
    urls: tuple[tuple[str, str], ...] = field(
        default=(),
        metadata=described(
            Pairs(Kind("URL", websocket_url), MAX_URLS),
            "",
            "The URL at which beacons reach each node's Reactor, by node id. An unlisted node "
            "has its cluster host with the port of `listen`.",
        ),
    )
    token_file: Path | None = setting(
        optional(PATH, absent=None),
        "",
        "A file with the tokens that beacons must send, one a line. A token may be followed by "
        "the hosts for which it is valid; otherwise it is valid for all. Required with "
        "`listen`.",
    )
    tls_cert_file: Path | None = setting(
        optional(PATH, absent=None),
        "",
        "The server certificate for beacons in PEM, with any intermediate CA certificates. "
        "Empty: no TLS.",
    )
    tls_key_file: Path | None = setting(
        optional(PATH, absent=None),
        "",
        "The certificate's private key in PEM. Other users must not be able to read it.",
    )
    max_connections: int = setting(
        _CONNECTIONS, 1000, "The maximum number of connected beacons. Further ones are refused."
    )
    max_connections_per_address: int = setting(
        _CONNECTIONS,
        100,
        "The maximum number of beacons from one IP address. Behind NAT, many share one.",
    )
    events_per_second: int = setting(
        whole_number(1, MAX_EVENTS_PER_SECOND),
        100,
        "The rate limit for one connection, with bursts of twice as many. Faster events are "
        "delayed, not dropped.",
    )
    rules: tuple[RuleConfig, ...] = field(
        default=(),
        metadata=described(
            Items(RuleConfig, MAX_RULES), "", "The rules, which map events to actions."
        ),
    )

    @property
    def is_beyond_loopback(self) -> bool:
        """True if other machines can reach its listener."""
        return bool(self.listen) and not is_loopback(parse_address(self.listen)[0])

    def url_of(self, node_id: str, address: str) -> str:
        """Return the URL at which beacons reach the Reactor of the member at `address`."""
        named = dict(self.urls)
        if node_id in named:
            return named[node_id]
        host = parse_address(address)[0]
        port = parse_address(self.listen)[1]
        scheme = "wss" if self.tls_cert_file else "ws"
        return f"{scheme}://{format_address(host, port)}"
