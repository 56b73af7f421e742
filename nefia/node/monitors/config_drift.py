"""Detects configuration drift: settings and files that differ from the leader's version.

A node's *version* is its settings as it has loaded them, and its files as they were last applied
(`applied_files`). So if a standby with an edited file takes over, it has drift itself, and the
servers with the pushed file have none. The leader's own drift shows in status, but is no part of
its eligibility, or an edit would cause a failover.

Suppose that an operator edits a service on node-2 only. Each health report carries an *overall
digest* of the node's settings, files and version. (So does each handshake, for members of earlier
versions.) The other nodes see a new digest that is not their own, and ask node-2 once for its
*manifest*, the digest of each key. From it they learn which keys differ. Every node judges all
members, since drift also decides who campaigns first.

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
from itertools import filterfalse

import structlog
import trio
from attrs import field, frozen
from attrs.validators import and_, max_len, min_len

from nefia.api.cluster import GetSettings
from nefia.api.remarks.drift import ConfigDrift, OperatorKeysDiffer
from nefia.base.clock import NodeClock, next_tick, sleep
from nefia.base.errors import NefiaError
from nefia.base.text import listed, printable
from nefia.config import edits
from nefia.config.diff import differing
from nefia.net.call import Call
from nefia.net.calls import Calls
from nefia.net.handshake import Welcome
from nefia.node.monitors.applied_files import AppliedFiles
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
_OUTDATED = "~"
"""Precedes the overall digest of a leader that has yet to switch to the pushed version."""

_log = structlog.get_logger("nefia.node")


@frozen
class DigestsWanted:
    salt: bytes = field(validator=and_(min_len(SALT_BYTES), max_len(SALT_BYTES)))


@frozen
class Manifest:
    """One node's digests, under the salt of the node that has asked."""

    digests: dict[str, str]
    """Those of its loaded settings, and of the files on its disk."""
    applied: dict[str, str] = field(factory=dict)
    """For each edited file, the digest that it has in the node's version."""

    @property
    def version(self) -> dict[str, str]:
        return self.digests | self.applied


@frozen
class _Comparison:
    """The arguments and the result of `_differing_keys`."""

    of_member: Manifest
    of_leader: Manifest
    prefix: str
    keys: list[str]

    def is_of(self, of_member: Manifest, of_leader: Manifest, prefix: str) -> bool:
        return of_member is self.of_member and of_leader is self.of_leader and prefix == self.prefix


MANIFEST = Call(
    52,
    DigestsWanted,
    Manifest,
    max_answer_bytes=2 * MAX_DIGESTS_BYTES,
    witness_may_ask=False,
)


class DriftMonitor:
    """Compares the members with the leader's version, once `attach` has been called.

    `machine` names an embedding program's state machine, or is "". Peers read it from `digest`
    (`Welcome.machine`). `key` is this node's key for its stamp, and `saved` has the digests of the
    files that an earlier daemon has applied.
    """

    _health: MemberHealth

    def __init__(
        self,
        clock: NodeClock,
        digests: Mapping[str, str],
        machine: str,
        key: bytes,
        saved: Mapping[str, str] | None = None,
    ) -> None:
        self._clock = clock
        self._machine = machine
        self._key = key
        self._salt = secrets.token_bytes(SALT_BYTES)
        self._known: dict[str, tuple[str, Manifest]] = {}
        """For each other member, the overall digest that it last had, and its manifest."""
        self._has_reader = False
        """True once somebody waits in `until_files_wanted`. An embedded node has no files."""
        self._files_wanted = trio.Event()
        self._files_read = trio.Event()
        """Set after the next reading of the files."""
        self._to_apply: set[str] = set()
        """What `apply_files` has named since the last reading began."""
        self._is_outdated = False
        self._derived_from: object = None
        self._answered: dict[str, tuple[bytes, Manifest]] = {}
        """The salt with which each member has last asked, and the answer."""
        self._compared: dict[str, _Comparison] = {}
        """The last result for each member. Every health report asks for it again."""
        self._raw = dict(digests)
        self._files = AppliedFiles(_files_in(digests), saved or {})
        self._derive()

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
        calls.serve(MANIFEST, self._answer)
        member_health.update(settings=self.digest)

    async def _answer(self, peer: str, asked: DigestsWanted) -> Manifest:
        await self._reread_scripts()
        # A member that has waited in vain asks again, which must not cost the same time again.
        salt, manifest = self._answered.get(peer, (b"", None))
        if manifest is None or salt != asked.salt:
            manifest = self._manifest(asked.salt)
            self._answered[peer] = asked.salt, manifest
        return manifest

    def _manifest(self, salt: bytes) -> Manifest:
        return Manifest(_salted(self._raw, salt), _salted(self._files.replaced_by_edits, salt))

    # This node's settings and files.

    def update(self, digests: Mapping[str, str]) -> None:
        """Set the digest of each key after a push or a reload, which makes them the version."""
        self._raw = dict(digests)
        self._files = AppliedFiles(_files_in(digests), saved={})
        self._files_wanted.set()  # The reader saves the version.
        self._publish()

    def set_outdated(self, *, is_outdated: bool) -> None:
        """Say whether this leader keeps the old version until its services have stopped.

        The standbys have the new version by then. Nothing is compared with an outdated node, since
        the difference is neither drift nor a reason to refuse a switchover.
        """
        if is_outdated != self._is_outdated:
            self._is_outdated = is_outdated
            self._publish()

    def update_files(self, files: Mapping[str, str], applied: Iterable[str] = ()) -> None:
        """Replace the digests that `file_digests` makes, of which those in `applied` are no edits.

        No push can apply a file that it does not copy, such as a unit's. So a change of that file
        on the leader counts as applied, since its services may well use it at once.
        """
        changed = [key for key, digest in files.items() if digest != self._raw.get(key)]
        self._raw = {key: it for key, it in self._raw.items() if not _is_file(key)} | dict(files)
        self._files.see(_files_in(files))
        self._files.apply(applied)
        if self._health.node_id == self._health.leader_id:
            self._files.apply(key for key in changed if not self._is_pushed(key))
        self._derive()
        self._adopt_edits()
        self._publish()

    def _adopt_edits(self) -> None:
        """Apply each edit that the leader's version has, or that no other server contradicts.

        Servers with equal files need no reload to be without drift, and nor does a single server.
        """
        health = self._health
        others = [*map(self._manifest_of, health.members - {health.node_id})]
        leaders = self._manifest_of(health.leader_id)

        def is_agreed(key: str) -> bool:
            own = self._own.digests[key]
            if leaders and leaders.version.get(key) == own:
                return True
            return all(each and each.digests.get(key, own) == own for each in others)

        if agreed := [*filter(is_agreed, self._own.applied)]:
            self._files.apply(agreed)
            self._publish()

    def _publish(self) -> None:
        self._derive()
        self._health.update(settings=self.digest)

    def _derive(self) -> None:
        """Work out this node's manifest and overall digest, unless their inputs are as before.

        The files are read every few seconds, and 128 services have thousands of keys.
        """
        inputs = dict(self._raw), dict(self._files.replaced_by_edits), self._is_outdated
        if inputs == self._derived_from:
            return
        self._derived_from = inputs
        self._answered = {}
        self._own = self._manifest(self._salt)
        hidden = {key: it for key, it in self._raw.items() if isinstance(it, SecretDigest)}
        public = sorted((key, it) for key, it in self._raw.items() if key not in hidden)
        overall = digest_of(public)
        if hidden:
            stamped = sorted(hidden.items()) + sorted(self._files.replaced_by_edits.items())
            overall += _STAMP + _keyed(repr(stamped), self._key)
        if self._machine:
            overall += f"/{self._machine}"
        self.digest = _OUTDATED + overall if self._is_outdated else overall

    def applied_files(self) -> Mapping[str, str]:
        """Return the digests of the files in this node's version, if the files are watched."""
        return self._files.digests if self._has_reader else {}

    def apply_files(self, *names: str) -> None:
        """Make these files, or the files of these services, a part of the version as they are now.

        A file is named by its absolute path. It takes effect with the next reading, which begins.
        """
        if self._has_reader:
            self._to_apply.update(names)
            self._files_wanted.set()

    @property
    def digests(self) -> dict[str, str]:
        """The digests that anybody may see."""
        public = {key: it for key, it in self._raw.items() if not isinstance(it, SecretDigest)}
        public.pop(PIN, None)
        return {key: str(it) for key, it in public.items()}  # msgspec encodes no subclass.

    async def until_files_wanted(self) -> None:
        self._has_reader = True
        await self._files_wanted.wait()

    @contextmanager
    def reading_files(self) -> Iterator[set[str]]:
        """Wrap each reading of the files. It serves those who have asked before it began.

        It yields what they have named to `apply_files`.
        """
        done = self._files_read
        names = self._to_apply
        self._to_apply = set()
        self._files_read = trio.Event()
        self._files_wanted = trio.Event()
        yield names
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

    # The comparison.

    async def other_scripts_on(self, peers: Iterable[str]) -> dict[str, list[str]]:
        """Return for each of these members the services' scripts that are now neither as in this
        node's version nor as on its disk.

        A member that does not answer counts as it was last known.
        """
        found: dict[str, list[str]] = {peer: [] for peer in peers}
        if self._is_outdated or not self._scripts:
            return found
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._reread_scripts)
            for peer in found:
                nursery.start_soon(self._fetch, peer, self._digest_of(peer))
        own = self._own
        for peer in found.keys() & self._known.keys():
            _, theirs = self._known[peer]
            for key in filterfalse(edits.is_of_edit, self._scripts):
                if theirs.digests.get(key) not in (None, own.digests[key], own.applied.get(key)):
                    found[peer].append(key)
            found[peer] += edits.differing(own.digests, theirs.digests)
        return found

    async def other_files_on(self, peer: str) -> list[str]:
        """Like `other_scripts_on`, for one member, and with the `files:` of its version too."""
        if self._is_outdated:
            return []
        found = await self.other_scripts_on([peer])
        _, theirs = self._known.get(peer, ("", Manifest({})))
        for key in _files_in(self._raw):
            if theirs.version.get(key) not in (None, self._own.digests[key]):
                found[peer].append(key.removesuffix("/"))
        return [*dict.fromkeys(found[peer])]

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
            self._compared = {k: it for k, it in self._compared.items() if k in health.members}
            async with trio.open_nursery() as nursery:
                for peer in health.connected():
                    if (digest := self._digest_of(peer)) == self.digest:
                        self._known[peer] = digest, self._own
                    elif self._manifest_of(peer) is None:
                        nursery.start_soon(self._fetch, peer, digest)
            self._adopt_edits()
            if health.own.may_lead and (keys := self._keys_of(health.node_id)) is not None:
                health.update(drift=_in_words(keys))
            health.refresh()
            deadline = next_tick(self._clock, CHECK_SECONDS)
            if any(self._manifest_of(peer) is None for peer in health.connected()):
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
            keys = self._leaders_edits() or self._keys_of(self._health.node_id)
            if keys == before and keys != logged:
                logged = keys
                if keys:
                    _log.warning("settings_differ", leader=self._health.leader_id, keys=keys)
            before = keys

    async def _fetch(self, peer: str, digest: str) -> None:
        try:
            self._known[peer] = digest, await self._ask(peer)
        except NefiaError as error:
            _log.debug("settings_not_compared", peer=peer, reason=error.message)

    async def _ask(self, peer: str) -> Manifest:
        calls = self._calls
        if not self._health.own.may_lead:
            public = await self._forwarder.ask(peer, GetSettings(), ASK_SECONDS)
            return Manifest(_salted(public.settings, self._salt))
        asked = DigestsWanted(self._salt)
        return await calls.ask(peer, MANIFEST, asked, ASK_SECONDS)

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

    def _manifest_of(self, node_id: str) -> Manifest | None:
        """Return the member's manifest, or None if it has yet to be fetched."""
        digest = self._digest_of(node_id)
        if digest == self.digest:
            return self._own
        known_digest, manifest = self._known.get(node_id, ("", None))
        return manifest if known_digest == digest else None

    def _keys_of(self, node_id: str) -> list[str] | None:
        """Return the keys in which the member differs from the leader's version, or None if they
        are not known yet. For the leader itself, see `_leaders_edits`."""
        health = self._health
        pair = node_id, health.leader_id
        digests = [*map(self._digest_of, pair)]
        if not all(digests) or digests[0] == digests[1]:
            return []
        if any(digest.startswith(_OUTDATED) for digest in digests):
            return []
        of_member, of_leader = map(self._manifest_of, pair)
        if of_member is None or of_leader is None:
            # Stamps always differ, so they are no sign of drift in a member that cannot be asked.
            can_ask = all(self._met(each) for each in pair if self._manifest_of(each) is None)
            public_parts = {digest.partition(_STAMP)[0] for digest in digests}
            if len(public_parts) == 1 and not can_ask:
                return []
            return None
        reports = map(health.report_of, pair)
        prefix = "" if all(each is None or each.may_lead for each in reports) else _OF_WITNESSES
        last = self._compared.get(node_id)
        if last is None or not last.is_of(of_member, of_leader, prefix):
            keys = _differing_keys(of_member, of_leader, prefix)
            last = self._compared[node_id] = _Comparison(of_member, of_leader, prefix, keys)
        return last.keys

    def _leaders_edits(self) -> list[str]:
        """If this node is the leader, return the files in which it differs from its own version."""
        if self._health.node_id != self._health.leader_id:
            return []
        return [*dict.fromkeys(key.removesuffix("/") for key in self._own.applied)]

    @property
    def leaders_drift(self) -> str:
        """Those files in words."""
        return _in_words(self._leaders_edits())

    def drift_of(self, node_id: str) -> str:
        """Return in words the drift that counts against the member's eligibility, or ""."""
        health = self._health
        keys = self._keys_of(node_id)
        report = health.report_of(node_id)
        if keys == [] and report and not health.own.may_lead and node_id != health.leader_id:
            return report.drift
        return NOT_COMPARED if keys is None else _in_words(keys)

    def keys_unlike_leader(self) -> list[str]:
        """Return the keys in which this node is known to differ from the leader, or, on the leader,
        from its version or from every other server."""
        health = self._health
        if health.node_id != health.leader_id:
            return self._keys_of(health.node_id) or []
        reports = {peer: health.report_of(peer) for peer in health.connected()}
        found = [self._keys_of(peer) or [] for peer, it in reports.items() if it and it.may_lead]
        of_all = [key for key in found[0] if all(key in keys for keys in found)] if found else []
        return [*dict.fromkeys([*self._leaders_edits(), *of_all])]

    def unpushed_edits(self) -> list[str]:
        """Return those of `keys_unlike_leader` that a push would make equal."""
        keys = filter(self._is_pushed, self.keys_unlike_leader())
        return [key for key in keys if not isinstance(self._raw.get(key), PathDigest)]

    def _digest_behind(self, key: str) -> str | None:
        """Return this node's digest for one of `_keys_of`. An edit has that of its place."""
        names = (key, f"{key}/", *edits.examined_for(key))
        return next((self._raw[name] for name in names if name in self._raw), None)

    def _is_pushed(self, key: str) -> bool:
        digest = self._digest_behind(key)
        if isinstance(digest, FileDigest):
            return digest.is_pushed
        return not key.startswith(("cluster.", IMAGE))

    @property
    def warning(self) -> ConfigDrift | None:
        """The warning for the status, if drift is known. A leader's is about all members."""
        health = self._health
        node_id = health.node_id
        leader_id = health.leader_id
        if node_id == leader_id:
            judged = health.connected()
        else:
            judged = [node_id] if self._met(leader_id) else []
        found = {each: self.drift_of(each) for each in judged if self._keys_of(each)}
        keys = dict.fromkeys(key for each in found for key in self._keys_of(each) or ())
        if edited := self._leaders_edits():
            found[node_id] = self.leaders_drift
            keys |= dict.fromkeys(edited)
        if not found:
            return None
        files = [key for key in keys if isinstance(self._digest_behind(key), FileDigest)]
        unpushed = tuple(path for path in files if not self._is_pushed(path))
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
        known = {each: self._manifest_of(each) for each in [health.node_id, *health.connected()]}
        pins = {name: it.digests[PIN] for name, it in known.items() if it and PIN in it.digests}
        if len(set(pins.values())) <= 1:
            return None
        groups: dict[str, list[str]] = {}
        for node_id, pin in sorted(pins.items()):
            groups.setdefault(pin, []).append(node_id)
        unpinned = tuple(groups.pop(digest_of_no_pin, ()))
        return OperatorKeysDiffer(tuple(map(tuple, groups.values())), unpinned)


def _differing_keys(of_member: Manifest, of_leader: Manifest, prefix: str) -> list[str]:
    """Return the keys with this prefix in which a member differs from the leader's version."""
    own = of_member.digests
    leaders = of_leader.version
    if own == leaders:
        return []
    # A file that only one side names is no drift. Either the other side's version does not
    # compare it, or it is a flag of one node. If a service names another path, its key differs.
    keys = [
        key.removesuffix("/")  # As in `files.reading.digests`.
        for key in differing(own, leaders)
        if key.startswith(prefix) and key != PIN and not edits.is_of_edit(key)
        if not _is_file(key) or (key in own and key in leaders)
    ]
    keys += edits.differing(own, of_leader.digests)
    return _with_whole_services([*dict.fromkeys(keys)], own, leaders)


def _is_file(key: str) -> bool:
    """An image is compared like a file: only if both sides have it."""
    return key.startswith(("/", IMAGE))


def _files_in(digests: Mapping[str, str]) -> dict[str, str]:
    """A unit's `edits` are a part of no version, and are compared from disk to disk."""
    return {key: it for key, it in digests.items() if _is_file(key) and not edits.is_of_edit(key)}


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
