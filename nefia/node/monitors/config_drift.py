"""Detects configuration drift: settings that differ between a member and the leader.

Suppose that an operator edits a service on node-2 only. Each health report carries an *overall
digest* of the settings that should be equal. (So does each handshake, for members of earlier
versions.) The other nodes see a new digest that is not their own, and ask node-2 once for the
digest of each key. From those digests they learn which keys differ. Every node judges all members,
since drift also decides who campaigns first.

A plain digest would let anyone test guesses of a secret. So the overall digest has two parts:

* The first part covers the public settings.
* The second part, the *stamp*, covers the secrets. It is made with a key that only its node has,
  so it shows that a secret has changed, but cannot be compared with another node's stamp.

The digests of single secrets are salted by the node that asks. They go only to servers, which may
fetch the secrets themselves. A witness compares the public settings, and takes each server's word
for the secrets.
"""

import re
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from hashlib import blake2b

import structlog
import trio
from attrs import field, frozen
from attrs.validators import and_, max_len, min_len

from nefia.api.cluster import GetSettings
from nefia.api.remarks.drift import ConfigDrift, OperatorKeysDiffer
from nefia.base.clock import NodeClock, next_tick, sleep
from nefia.base.errors import NefiaError
from nefia.base.text import listed, printable
from nefia.config.diff import differing
from nefia.net.call import Call
from nefia.net.calls import Calls
from nefia.net.handshake import Welcome
from nefia.node.placement.member_health import MAX_REASON_CHARACTERS, MemberHealth
from nefia.node.replication.forwarding import Forwarder
from nefia.node.settings import (
    DIGEST_BYTES,
    IMAGE,
    PIN,
    FileDigest,
    PathDigest,
    SecretDigest,
    digest_of,
)

CHECK_SECONDS = 5.0
ASK_SECONDS = 1.0
REREAD_SECONDS = 0.7
"""How long a comparison waits for the files to be read again. It is below `ASK_SECONDS`."""
FIRST_RETRY_SECONDS = 0.05
"""A member refuses to answer until its own connection to this node is up."""
SALT_BYTES = 16
MAX_DIGESTS_BYTES = 4 * 1024 * 1024
NOT_COMPARED = "its settings are not compared yet"
_OF_WITNESSES = "cluster."
"""A witness runs no services, so only its keys with this prefix count."""
_SERVICE = re.compile(r"services\[\d+\]\.")
_STAMP = "+"

_log = structlog.get_logger("nefia.node")


@frozen
class DigestsWanted:
    salt: bytes = field(validator=and_(min_len(SALT_BYTES), max_len(SALT_BYTES)))


@frozen
class SaltedDigests:
    digests: dict[str, str]


ALL_DIGESTS = Call(
    50,
    DigestsWanted,
    SaltedDigests,
    max_answer_bytes=MAX_DIGESTS_BYTES,
    witness_may_ask=False,
)


class DriftMonitor:
    """Compares the members' settings with the leader's, once `attach` has been called.

    `machine` names an embedding program's state machine, or is "". Peers read it from `digest`
    (`Welcome.machine`). `key` is this node's key for its stamp.
    """

    _health: MemberHealth

    def __init__(
        self, clock: NodeClock, digests: Mapping[str, str], machine: str, key: bytes
    ) -> None:
        self._clock = clock
        self._machine = machine
        self._key = key
        self._salt = secrets.token_bytes(SALT_BYTES)
        self._known: dict[str, tuple[str, Mapping[str, str]]] = {}
        """For each other member, the digest that it last had, and the digests of its keys under
        this node's salt."""
        self._has_reader = False
        """True once somebody waits in `until_files_wanted`. An embedded node has no files."""
        self._files_wanted = trio.Event()
        self._files_read = trio.Event()
        """Set after the next reading of the files."""
        self._set(digests)

    def attach(
        self,
        member_health: MemberHealth,
        met: Callable[[str], Welcome | None],
        forwarder: Forwarder,
        calls: Calls,
    ) -> None:
        """Take the parts that are built later, because the mesh needs `digest`."""
        self._health = member_health
        self._met = met
        self._forwarder = forwarder
        self._calls = calls
        calls.serve(ALL_DIGESTS, self._answer)
        member_health.update(settings=self.digest)

    async def _answer(self, peer: str, asked: DigestsWanted) -> SaltedDigests:
        await self._reread_scripts()
        return SaltedDigests(_salted(self._raw, asked.salt))

    def update(self, digests: Mapping[str, str]) -> None:
        """Set the digest of each key after a reload."""
        self._set(digests)
        self._health.update(settings=self.digest)

    def _set(self, digests: Mapping[str, str]) -> None:
        self._raw = dict(digests)
        self._own = _salted(digests, self._salt)
        hidden = {key: it for key, it in digests.items() if isinstance(it, SecretDigest)}
        public = sorted((key, it) for key, it in digests.items() if key not in hidden)
        overall = digest_of(public)
        if hidden:
            overall += _STAMP + _keyed(repr(sorted(hidden.items())), self._key)
        if self._machine:
            overall += f"/{self._machine}"
        self.digest = overall

    @property
    def digests(self) -> dict[str, str]:
        """The digests that anybody may see."""
        public = {key: it for key, it in self._raw.items() if not isinstance(it, SecretDigest)}
        public.pop(PIN, None)
        return {key: str(it) for key, it in public.items()}  # msgspec encodes no subclass.

    def update_files(self, files: Mapping[str, str]) -> None:
        """Replace the digests that `file_digests` makes."""
        self.update({key: it for key, it in self._raw.items() if not _is_file(key)} | dict(files))

    async def until_files_wanted(self) -> None:
        self._has_reader = True
        await self._files_wanted.wait()

    @contextmanager
    def reading_files(self) -> Iterator[None]:
        """Wrap each reading of the files. It serves those who have asked before it began."""
        done = self._files_read
        self._files_read = trio.Event()
        self._files_wanted = trio.Event()
        yield
        done.set()

    @property
    def _scripts(self) -> list[str]:
        return [key for key, it in self._raw.items() if isinstance(it, FileDigest) and it.is_code]

    async def _reread_scripts(self) -> None:
        """The files are read every few seconds, and an operator may just have edited a script."""
        if self._has_reader and self._scripts:
            self._files_wanted.set()
            with self._clock.deadline_scope(self._clock.now() + REREAD_SECONDS):
                await self._files_read.wait()

    async def other_scripts_on(self, peers: Iterable[str]) -> dict[str, list[str]]:
        """Return for each of these members the services' scripts that differ from this node's now.

        A member that does not answer counts as it was last known.
        """
        found: dict[str, list[str]] = {peer: [] for peer in peers}
        if not self._scripts:
            return found
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._reread_scripts)
            for peer in found:
                nursery.start_soon(self._fetch, peer, self._digest_of(peer))
        for peer in found:
            _, settings = self._known.get(peer, ("", {}))
            shared = [key for key in self._scripts if key in settings]
            found[peer] = [key for key in shared if settings[key] != self._own[key]]
        return found

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_members)
            nursery.start_soon(self._log_drift)

    async def _follow_members(self) -> None:
        """Keep the members' settings known, until cancelled."""
        health = self._health
        pause = FIRST_RETRY_SECONDS
        while True:
            changed = health.changed
            self._known = {peer: it for peer, it in self._known.items() if peer in health.members}
            async with trio.open_nursery() as nursery:
                for peer in health.connected():
                    if (digest := self._digest_of(peer)) == self.digest:
                        self._known[peer] = digest, self._own
                    elif self._settings_of(peer) is None:
                        nursery.start_soon(self._fetch, peer, digest)
            if health.own.may_lead and (keys := self._keys_of(health.node_id)) is not None:
                health.update(drift=_in_words(keys))
            health.refresh()
            deadline = next_tick(self._clock, CHECK_SECONDS)
            if any(self._settings_of(peer) is None for peer in health.connected()):
                deadline = min(deadline, self._clock.now() + pause)
                pause = min(2 * pause, CHECK_SECONDS)
            else:
                pause = FIRST_RETRY_SECONDS
            with self._clock.deadline_scope(deadline):
                await changed.wait()

    async def _log_drift(self) -> None:
        """Log this node's drift once it has lasted, since every change causes some at first."""
        before = logged = None
        while True:
            await sleep(self._clock, CHECK_SECONDS)
            keys = self._keys_of(self._health.node_id)
            if keys == before and keys != logged:
                logged = keys
                if keys:
                    _log.warning("settings_differ", leader=self._health.leader_id, keys=keys)
            before = keys

    async def _fetch(self, peer: str, digest: str) -> None:
        try:
            if self._health.own.may_lead and self._calls.knows(peer, ALL_DIGESTS):
                asked = DigestsWanted(self._salt)
                found = (await self._calls.ask(peer, ALL_DIGESTS, asked, ASK_SECONDS)).digests
            else:
                answer = await self._forwarder.ask(peer, GetSettings(), ASK_SECONDS)
                found = _salted(answer.settings, self._salt)
            self._known[peer] = digest, found
        except NefiaError as error:
            _log.debug("settings_not_compared", peer=peer, reason=error.message)

    def _digest_of(self, node_id: str) -> str:
        """Return the member's latest digest, or "" if it has never been met."""
        report = self._health.report_of(node_id)
        if report is not None and report.settings:
            return report.settings
        welcome = self._met(node_id)
        if welcome:
            return welcome.settings
        last_digest, _ = self._known.get(node_id, ("", None))
        return last_digest

    def _settings_of(self, node_id: str) -> Mapping[str, str] | None:
        """Return the member's digest of each key, or None if they have yet to be fetched."""
        digest = self._digest_of(node_id)
        if digest == self.digest:
            return self._own
        known_digest, settings = self._known.get(node_id, ("", None))
        return settings if known_digest == digest else None

    def _keys_of(self, node_id: str) -> list[str] | None:
        """Return the keys in which the member differs from the leader, or None if not known yet."""
        health = self._health
        pair = node_id, health.leader_id
        digests = [*map(self._digest_of, pair)]
        if not all(digests) or digests[0] == digests[1]:
            return []
        own, leaders = map(self._settings_of, pair)
        if own is None or leaders is None:
            # Stamps always differ, so they are no sign of drift in a member that cannot be asked.
            can_ask = all(self._met(each) for each in pair if self._settings_of(each) is None)
            public_parts = {digest.partition(_STAMP)[0] for digest in digests}
            if len(public_parts) == 1 and not can_ask:
                return []
            return None
        if own == leaders:
            return []
        reports = map(health.report_of, pair)
        prefix = "" if all(each is None or each.may_lead for each in reports) else _OF_WITNESSES
        # A file that only one side names is no drift. Either the other side's version does not
        # compare it, or it is a flag of one node. If a service names another path, its key differs.
        keys = [
            key.removesuffix("/")  # As in `files.reading.digests`.
            for key in differing(own, leaders)
            if key.startswith(prefix) and key != PIN
            if not _is_file(key) or (key in own and key in leaders)
        ]
        return _with_whole_services([*dict.fromkeys(keys)], own, leaders)

    def drift_of(self, node_id: str) -> str:
        """Return in words how the member's settings differ from the leader's, or ""."""
        health = self._health
        keys = self._keys_of(node_id)
        report = health.report_of(node_id)
        if keys == [] and report and not health.own.may_lead and node_id != health.leader_id:
            return report.drift
        return NOT_COMPARED if keys is None else _in_words(keys)

    def keys_unlike_leader(self) -> list[str]:
        """Return the keys in which this node is known to differ from the leader, or, on the leader,
        from every other server."""
        health = self._health
        if health.node_id != health.leader_id:
            return self._keys_of(health.node_id) or []
        reports = {peer: health.report_of(peer) for peer in health.connected()}
        found = [self._keys_of(peer) or [] for peer, it in reports.items() if it and it.may_lead]
        if not found:
            return []
        return [key for key in found[0] if all(key in keys for keys in found)]

    def unpushed_edits(self) -> list[str]:
        """Return those of `keys_unlike_leader` that a push would make equal."""
        keys = filter(self._is_pushed, self.keys_unlike_leader())
        return [key for key in keys if not isinstance(self._raw.get(key), PathDigest)]

    def _is_pushed(self, key: str) -> bool:
        digest = self._raw.get(key)
        if isinstance(digest, FileDigest):
            return digest.is_pushed
        return not key.startswith(("cluster.", IMAGE))

    @property
    def warning(self) -> ConfigDrift | None:
        """The warning for the status, if drift is known. A leader's is about the other members."""
        health = self._health
        node_id = health.node_id
        leader_id = health.leader_id
        if node_id == leader_id:
            judged = health.connected()
        else:
            judged = [node_id] if self._met(leader_id) else []
        found = {each: self.drift_of(each) for each in judged if self._keys_of(each)}
        if not found:
            return None
        keys = dict.fromkeys(key for each in found for key in self._keys_of(each) or ())
        digests = {key: it for key in keys if isinstance(it := self._raw.get(key), FileDigest)}
        unpushed = tuple(path for path, digest in digests.items() if not digest.is_pushed)
        push_helps = any(map(self._is_pushed, keys))
        needs_restart = any(key.startswith("cluster.") for key in keys)
        has_images = any(key.startswith(IMAGE) for key in keys)
        return ConfigDrift(
            leader_id, node_id, found, push_helps, unpushed, needs_restart, has_images
        )

    @property
    def pin_warning(self) -> OperatorKeysDiffer | None:
        """The warning if a connected member pins another operator key than this node."""
        health = self._health
        digest_of_no_pin = _keyed("", self._salt)
        settings = {each: self._settings_of(each) for each in [health.node_id, *health.connected()]}
        pins = {node_id: it[PIN] for node_id, it in settings.items() if it and PIN in it}
        if len(set(pins.values())) <= 1:
            return None
        groups: dict[str, list[str]] = {}
        for node_id, pin in sorted(pins.items()):
            groups.setdefault(pin, []).append(node_id)
        unpinned = tuple(groups.pop(digest_of_no_pin, ()))
        return OperatorKeysDiffer(tuple(map(tuple, groups.values())), unpinned)


def _is_file(key: str) -> bool:
    """An image is compared like a file: only if both sides have it."""
    return key.startswith(("/", IMAGE))


def _with_whole_services(
    keys: list[str], own: Mapping[str, str], leaders: Mapping[str, str]
) -> list[str]:
    """Replace the many keys of the services that only one side has by the two numbers."""
    own_services = _services_in(own)
    leaders_services = _services_in(leaders)
    one_sided = tuple(own_services ^ leaders_services)
    rest = [key for key in keys if not key.startswith(one_sided)]
    if rest == keys:
        return keys
    counts = f"{len(own_services)}, and {len(leaders_services)} on the leader"
    return [f"the number of services ({counts})", *rest]


def _services_in(keys: Iterable[str]) -> set[str]:
    """Return the prefix of each service's keys, such as `services[0].`."""
    return {found[0] for key in keys if (found := _SERVICE.match(key))}


def _in_words(keys: list[str]) -> str:
    return printable(listed(keys), MAX_REASON_CHARACTERS - len("..."))


def _salted(digests: Mapping[str, str], salt: bytes) -> dict[str, str]:
    return {key: _keyed(digest, salt) for key, digest in digests.items()}


def _keyed(text: str, key: bytes) -> str:
    return blake2b(text.encode(), key=key, digest_size=DIGEST_BYTES).hexdigest()
