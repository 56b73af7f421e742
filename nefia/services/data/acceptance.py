"""Records a directory that `nefia data accept` has marked on this node, unless that loses data.

The node with the directory does the work, since digests may take minutes. Suppose that node-2 takes
the data of `shop` from node-1:

1. node-2 notes its *basis*: the present records, and since when `shop` is stopped.
2. node-1 has the same basis, finds `shop` gone and its own token in place, and returns a digest.
3. node-2 has the same digest, and asks the leader to record the new token.
4. The leader does so only if the basis still holds. So `shop` has not run since step 2.

A service that is to use another directory than before needs such a copy too. A service may save
for a while after its lease (`saving`), so step 2 waits for that, and step 4 forbids it first.
"""

import shlex
from collections.abc import Container, Iterator, Sequence

from attrs import frozen

from nefia.api.history import DataAccepted
from nefia.api.remarks.data import DataLeft
from nefia.base.caller import caller_user, set_caller
from nefia.base.clock import NodeClock
from nefia.base.errors import Conflict, InvalidArgument, NefiaError, NoLeader
from nefia.base.text import listed, printable
from nefia.config.data_places import Place, layout_of
from nefia.net.call import Call
from nefia.node.node import Node
from nefia.raft.timing import epoch_of
from nefia.services.data.disk import DIGEST_SECONDS
from nefia.services.data.keeper import DataKeeper
from nefia.services.data.other_copies import ASK_SECONDS, OtherCopies
from nefia.state.cluster.data import (
    DataRecord,
    Layout,
    basis_of,
    left_behind,
    noting_leave,
    uses_of,
)
from nefia.state.commands import Remember

CATCH_UP_SECONDS = 2.0
MAX_REQUEST_BYTES = 512 * 1024


@frozen
class Basis:
    services: tuple[str, ...]
    """The services that use the directories."""
    digest: str
    """See `basis_of`."""


@frozen
class Compare:
    path: str
    basis: Basis


@frozen
class Digest:
    value: str


@frozen
class Record:
    places: tuple[Place, ...]
    token: str
    basis: Basis
    accepts_loss: bool
    user: str
    layout: dict[str, list[str]]
    local: dict[str, list[str]]
    left: dict[str, dict[str, str]]
    """What `left_behind` has returned for that layout."""


@frozen
class Recorded:
    pass


COMPARE = Call(111, Compare, Digest, max_bytes=16 * 1024, witness_may_ask=False, waits=True)
RECORD = Call(
    112,
    Record,
    Recorded,
    max_bytes=MAX_REQUEST_BYTES,
    witness_may_ask=False,
    changes=True,
)


class Acceptance:
    """Its methods raise NefiaError."""

    def __init__(self, node: Node, clock: NodeClock, keeper: DataKeeper) -> None:
        self._node = node
        self._keeper = keeper
        self._disk = keeper.disk
        self._other_copies = OtherCopies(node, clock, keeper.disk)
        node.calls.serve(COMPARE, self._compare)
        node.calls.serve(RECORD, self._record)

    async def accept(
        self,
        places: Sequence[Place],
        token: str,
        layout: dict[str, list[str]],
        local: dict[str, list[str]],
        *,
        accepts_loss: bool,
        holder: str = "",
        volumes: Container[str] = (),
    ) -> list[str]:
        """Return the directories that the services leave by `layout`, which may be empty.

        `holder` is the node whose copy the operator has chosen for a first accept. `volumes` are
        the shares that a service may mount on the leader alone.
        """
        node = self._node
        self._require_right_node(holder)
        declared = await self._keeper.declared()
        lease = node.machine.service_lease
        local = {name: local[name] for name in layout if name in local}
        left = left_behind(lease, layout, local)
        left_paths = {path for each in left.values() for path in each}
        if not (places or left):
            return []
        paths = {each.path for each in places} | left_paths
        loaded = layout_of(declared)
        users = tuple(name for name in loaded if name in left or paths & {*loaded[name]})
        basis = Basis(users, basis_of(lease, users))
        kept = [each for its in declared.values() for each in its if each.path not in left_paths]
        self._require_one_holder(places, kept)
        if accepts_loss and left:
            await self._require_no_second_loss(places)
        copies = set() if accepts_loss else await self._copies_of(left, layout, basis)
        first = []
        for place in places:
            if not await self._disk.has_mark(place, token):
                raise Conflict(
                    f"the daemon does not see the token that was put on {place.path}",
                    hint="it has a /tmp and a /var/tmp of its own; keep the data elsewhere",
                )
            known = self._keeper.record_of(place.path)
            is_new_copy = place.path in copies and (known is None or known.is_void)
            if accepts_loss or is_new_copy:
                continue
            if known is not None:
                await self._require_no_loss(place.path, known, basis)
                continue
            is_declared = any(place.path in each for each in loaded.values())
            if is_declared and epoch_of(node.term) > 0:
                raise _loss(f"a recovery may have lost the record of {place.path}")
            first.append(place)
        for place in (each for each in places if each.is_shared):
            may_be_alone = accepts_loss or place.path in volumes
            await self._other_copies.require_share(place, token, may_be_alone=may_be_alone)
        if not holder:
            await self._require_no_other_data(first, token, layout)
        user = caller_user()
        await self._submit(
            Record(tuple(places), token, basis, accepts_loss, user, layout, local, left)
        )
        return sorted(left_paths)

    async def _submit(self, record: Record) -> None:
        node = self._node
        gives_up_own = node.node_id in self._old_holders(record, node.node_id)
        if gives_up_own and not record.accepts_loss:  # The leader would kill what still saves.
            await self._keeper.saving.wait(node.node_id, record.basis.services)
        if node.leads:
            await self._record(node.node_id, record)
        elif node.leader_id:
            await node.calls.ask(node.leader_id, RECORD, record, ASK_SECONDS)
        else:
            raise NoLeader("this node knows no leader", hint="see nefia why")

    def _require_right_node(self, holder: str) -> None:
        node = self._node
        if not node.may_lead:
            raise InvalidArgument("a witness runs no service", hint="run this on a server")
        if holder not in ("", node.node_id):
            raise InvalidArgument(
                f"--holder names {printable(holder)}, but this node is {node.node_id}",
                hint="run this on the server with the right data",
            )

    def _require_one_holder(self, places: Sequence[Place], declared: Sequence[Place]) -> None:
        """All services run on one node, so data on two nodes would leave one of them waiting."""
        if all(each.is_shared for each in places):
            return
        paths = {each.path for each in places}
        for path in (it.path for it in declared if not it.is_shared and it.path not in paths):
            record = self._keeper.record_of(path)
            if record and not record.is_void and record.holder not in ("", self._node.node_id):
                raise Conflict(
                    f"{path} is on {record.holder}, and all data of a cluster has one holder",
                    hint=f"run this on {record.holder}. To move all data here, copy it and name "
                    "no directory",
                )

    async def _require_no_second_loss(self, places: Sequence[Place]) -> None:
        """An --accept-loss that lets services leave one directory must not replace another.

        On a standby, it would otherwise make that node's empty directories the accepted ones.
        """
        lost = []
        for place in places:
            record = self._keeper.record_of(place.path)
            if record is None or record.is_void:
                continue
            is_elsewhere = record.holder not in ("", self._node.node_id)
            if is_elsewhere or not await self._has_token(place.path, record):
                lost.append(place.path)
        if lost:
            raise Conflict(
                f"that would also give up the accepted data in {listed(lost)}, which is not here",
                hint="run this on the server that has that data mounted. Only if it is lost for "
                f"good, first run nefia data accept --accept-loss {shlex.join(lost)}",
            )

    async def _copies_of(
        self, left: dict[str, dict[str, str]], layout: Layout, basis: Basis
    ) -> set[str]:
        """Return the services' new directories that are copies of those that they leave.

        Raises Conflict if one that they leave has no copy.
        """
        uses = uses_of(self._node.machine.service_lease)
        originals: dict[str, str] = {}
        digests: dict[str, str] = {}
        copies = set()
        for name, paths in left.items():
            new = sorted({*layout[name]} - uses.get(name, set()))
            for path, former in paths.items():
                fault = DataLeft(name, path, former)
                as_before = f"{fault.if_unrelated}declare that directory as before"
                if not new:
                    raise _loss(fault.fact(), as_before)
                try:
                    originals[path] = originals.get(path) or await self._original(path, basis)
                except Conflict as error:
                    hint = f"{fault.if_unrelated}{error.hint}"
                    raise Conflict(f"{fault.fact()}; {error.message}", hint=hint) from None
                digests |= {it: await self._disk.digest(it) for it in new if it not in digests}
                if not (equal := [each for each in new if digests[each] == originals[path]]):
                    raise _loss(
                        f"{fault.fact()}; {listed(new)} has other contents, modes or owners",
                        f"{as_before}, or copy it with rsync -ac --delete",
                    )
                copies.update(equal)
        return copies

    async def _require_no_loss(self, path: str, record: DataRecord, basis: Basis) -> None:
        if record.is_left:
            raise _loss(f"its services have left {path}, so it may be outdated")
        if record.is_void:
            raise _loss(f"the cluster was recovered or restored, so {path} may be outdated")
        if record.holder not in ("", self._node.node_id):
            await self._require_copy(path, record.holder, basis)
        elif not await self._has_token(path, record):
            raise _loss(f"{path} is not the directory that was accepted", "mount that one")

    async def _require_no_other_data(
        self, places: Sequence[Place], token: str, layout: Layout
    ) -> None:
        """A first `accept` must not pass over what the service has written on another node.

        The error has all directories, since `--holder` then chooses this node's copy of each.
        """
        lines = []
        for place in places:
            users = [name for name, paths in layout.items() if place.path in paths]
            lines += await self._other_copies.doubts(place, token, users)
        if lines:
            raise Conflict(
                "\n  ".join(["the right data may be on another server:", *lines]),
                hint="run this on the server with the right data. If that is this one, add "
                f"--holder {shlex.quote(self._node.node_id)}",
            )

    async def _original(self, path: str, basis: Basis) -> str:
        """Return the digest of the accepted directory, to which no service may write any more."""
        node = self._node
        self._require_stopped(basis.services)
        record = self._keeper.record_of(path)
        # Only the leader knows that a service no longer writes to a share.
        asked = (record and record.holder) or node.leader_id or node.node_id
        compare = Compare(path, basis)
        try:
            if asked == node.node_id:
                return (await self._compare(asked, compare)).value
            return (await node.calls.ask(asked, COMPARE, compare, DIGEST_SECONDS)).value
        except NefiaError as error:
            why = f"{path} cannot be compared with {asked}: {error.message}"
            raise _loss(why, "try again once that has passed") from None

    async def _require_copy(self, path: str, holder: str, basis: Basis) -> None:
        original = await self._original(path, basis)
        await self._require_same_code(holder)
        if await self._disk.digest(path) != original:
            raise _loss(
                f"{path} differs from the directory on {holder}, in contents, modes or owners",
                "copy it with rsync -ac --delete",
            )

    async def _require_same_code(self, holder: str) -> None:
        """The services follow their data without a switchover, which would compare this."""
        if paths := await self._node.drift_monitor.other_files_on(holder):
            raise Conflict(
                f"this node would run the services with another version of {listed(paths)} than "
                f"{holder}, which has had their data",
                hint=f"on {holder}, name it or its directory in the service's files:, and run "
                "nefia config push. Then run this again. If it is meant to differ, name it in "
                "accept_local_data instead",
            )

    def _require_stopped(self, services: Sequence[str]) -> None:
        stopped = self._node.member_health.placement.stopped
        if running := [name for name in services if name not in stopped]:
            stops = " && ".join(f"nefia service stop {shlex.quote(name)}" for name in running)
            raise _loss(
                f"{listed(running)} could change the data after it was copied",
                f"run {stops}, and then copy the data",
            )

    async def _compare(self, _peer: str, compare: Compare) -> Digest:
        """Answer as the holder, or for a share as the leader."""
        node = self._node
        path = compare.path
        await node.replica.until(lambda: self._holds(compare.basis), CATCH_UP_SECONDS)
        await self._keeper.saving.wait(node.node_id, compare.basis.services)
        declared = await self._keeper.declared()
        self._require_basis(compare.basis)
        users = {name for name, its in declared.items() if any(it.path == path for it in its)}
        if not users <= {*compare.basis.services}:
            raise Conflict(f"{listed(sorted(users))} use it here, so the configurations differ")
        for each in node.services.status():
            is_removed = each.name not in node.member_health.own.services
            may_write = each.name in compare.basis.services or (is_removed and ":" not in each.name)
            if may_write and each.state != "stopped":
                raise Conflict(f"{each.name} is still {each.state} there")
        record = self._keeper.record_of(path)
        is_holder = record and not record.is_void and record.holder in ("", node.node_id)
        if not (record and is_holder and await self._has_token(path, record)):
            raise Conflict("it has lost the directory that was accepted")
        return Digest(await self._disk.digest(path))

    async def _has_token(self, path: str, record: DataRecord) -> bool:
        return await self._disk.has_mark(Place(path, record.is_shared), record.token)

    def _holds(self, basis: Basis) -> bool:
        return basis_of(self._node.machine.service_lease, basis.services) == basis.digest

    def _require_basis(self, basis: Basis) -> None:
        if not self._holds(basis):
            raise Conflict(
                "a service was started or stopped meanwhile, or data was accepted elsewhere",
                hint="see nefia data list, and run this again",
            )

    async def _record(self, peer: str, record: Record) -> Recorded:
        """Answer as the leader."""
        set_caller(record.user, peer)
        commands = [
            DataRecord(record.token, "" if each.is_shared else peer).stored_for(each.path)
            for each in record.places
        ]
        for each in commands:
            each.check()

        term = self._node.term
        commitment = self._node.machine.service_lease.commitment
        old_holders = self._old_holders(record, peer)
        for holder in old_holders:
            await self._forbid_saving(holder, record)

        def require_unchanged() -> None:
            self._require_basis(record.basis)
            lease = self._node.machine.service_lease
            # A guard forgets in its next term what it was forbidden, and a new guard never knew.
            has_restarted = self._node.node_id in old_holders and lease.commitment != commitment
            if old_holders and (self._node.term != term or has_restarted):
                raise Conflict("the services have restarted meanwhile", hint="try again")
            if left_behind(lease, record.layout, record.local) != record.left:
                raise Conflict("a service has started on other data meanwhile", hint="try again")

        def all_commands() -> Iterator[Remember]:
            yield from commands
            yield from noting_leave(self._node.machine.service_lease, record.layout, record.left)

        await self._node.placement_requests.commit_unless(require_unchanged, all_commands())
        if not all(each.is_shared for each in record.places):
            # The services can run nowhere else now, and must not wait out the node's old strikes.
            await self._node.placement_requests.forgive(peer)
        for place in record.places:
            await self._node.history.record(DataAccepted(place.path, record.accepts_loss), peer)
        return Recorded()

    def _old_holders(self, record: Record, new: str) -> set[str]:
        """Return the nodes that will no longer be alone in starting the services of their data."""
        holders = {path: "" for each in record.left.values() for path in each}
        holders |= {each.path: "" if each.is_shared else new for each in record.places}
        records = ((self._keeper.record_of(path), holder) for path, holder in holders.items())
        return {old.holder for old, holder in records if old and old.holder not in ("", holder)}

    async def _forbid_saving(self, holder: str, record: Record) -> None:
        """A holder that does not answer is the one overlap that --accept-loss allows."""
        try:
            await self._keeper.saving.forbid(holder, record.basis.services)
        except NefiaError as error:
            if not record.accepts_loss:
                why = f"{holder} cannot confirm that it no longer saves: {error.message}"
                raise _loss(why, "try again once that has passed") from None


def _loss(why: str, cure: str = "") -> Conflict:
    otherwise = "add --accept-loss to go on with what this node has"
    return Conflict(why, hint=f"{cure}. Or {otherwise}" if cure else otherwise)
