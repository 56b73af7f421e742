"""The versions that a server keeps: the last ten pushes, and what they have overwritten.

A pushed version is named by its number. `3.1` is the first set of local edits to version 3 that a
push has overwritten, and `0` is the state before the first push. The versions of an earlier
cluster, as after `nefia restore`, have the start of its id before their names.

The daemon writes all of this, and faces the network. So only the operator's signature makes a kept
version trustworthy, and what a push has overwritten has none.
"""

import os
from collections.abc import Collection
from pathlib import Path

from attrs import evolve

from nefia.base.errors import DataDamaged, NefiaError, NotFound
from nefia.base.text import quoted
from nefia.config.push.bundle import KIND, Bundle, digest_of
from nefia.config.push.content_store import BodyName
from nefia.config.push.store import Kept, PushStore, Version
from nefia.state.records import Statement
from nefia.tls.operator_key import require_signed

KEPT_VERSIONS = 10
"""The limit on pushed versions, and also on overwritten states."""
KEPT_BYTES = 512 * 1024 * 1024
"""The limit on the bodies of all kept versions together. It holds four of the largest."""
ID_CHARACTERS = 8


class History:
    """The kept versions beside `config_path`, as a member of `cluster_id` names them."""

    def __init__(self, config_path: Path, cluster_id: str) -> None:
        self.store = PushStore(config_path)
        self.cluster_id = cluster_id
        self._directory = Path(os.path.abspath(config_path)).parent

    def entries(self) -> list[Kept]:
        """Return the kept versions, oldest first. Raises Permission."""

        def order(kept: Kept) -> tuple[bool, str, int, int, int]:
            is_ours = kept.cluster_id == self.cluster_id
            return is_ours, kept.cluster_id, kept.number, kept.edit, kept.at_s

        return sorted(self.store.described(), key=order)

    def name_of(self, kept: Kept) -> str:
        prefix = "" if kept.cluster_id == self.cluster_id else f"{kept.cluster_id[:ID_CHARACTERS]}-"
        return f"{prefix}{kept.number}" + (f".{kept.edit}" if kept.edit else "")

    def by_name(self) -> dict[str, Kept]:
        """Return the kept versions by their names.

        After `recover`, two versions may have the same number. The later version then gets the
        name, unless only the earlier version is verified.
        """
        named: dict[str, Kept] = {}
        for each in self.entries():
            name = self.name_of(each)
            rival = named.get(name)
            if rival is None or self.why_unverified(rival) or not self.why_unverified(each):
                named[name] = each
        return named

    def find(self, name: str) -> Kept:
        """Return the kept version with this name. Raises NotFound and Permission."""
        if name not in (known := self.by_name()):
            raise NotFound(
                f"this node has no version {quoted(name)}; it has {', '.join(known) or 'none'}",
                hint="see nefia config history, also on the other servers",
            )
        return known[name]

    def bundle(self, kept: Kept) -> Bundle:
        """Return the content, which may be unverified. Raises DataDamaged and like `decode`."""
        data = self.store.bundle(kept.version)
        if not data or digest_of(data) != kept.digest:
            raise DataDamaged(
                f"this node's copy of version {self.name_of(kept)} is corrupt or was changed",
                hint="run the command on another server",
            )
        return Bundle.decode(data)

    def why_unverified(self, kept: Kept) -> str:
        """Return why the version lacks a valid signature of the pinned operator key, or ""."""
        if kept.cluster_id != self.cluster_id:
            return "it belongs to an earlier cluster"
        if not (kept.is_pushed and kept.signature):
            return "nobody has signed it"
        statement = Statement(KIND, kept.number, kept.at_s, kept.digest, kept.signature)
        try:
            require_signed(self._directory, self.cluster_id, statement)
        except NefiaError as error:
            return error.message
        return ""

    def add(self, kept: Kept, data: bytes) -> None:
        self.store.keep(kept.version, data)
        self.store.describe(kept)

    def kept_of(self, statement: Statement) -> Kept:
        number = statement.version
        digest = statement.body
        return Kept(self.cluster_id, number, digest, statement.signed_s, statement.signature)

    def add_pushed(self, statement: Statement) -> None:
        """Add a committed version, if its bundle is stored."""
        kept = self.kept_of(statement)
        if kept not in self.entries() and self.store.bundle(kept.version):
            self.store.describe(kept)

    def add_unsigned(self, version: Version, now_s: int) -> None:
        """Add an installed version whose statement nefia 0.2.0 has not kept."""
        if self.store.bundle(version) and all(it.version != version for it in self.entries()):
            self.store.describe(Kept(self.cluster_id, *version, now_s))

    def add_local(self, base: int, state: Bundle, now_s: int) -> None:
        """Add this node's own files, in which version `base` was edited."""
        data = state.encode()
        version = Version(base, digest_of(data))
        entries = self.entries()
        same_base = [it for it in entries if (it.cluster_id, it.number) == (self.cluster_id, base)]
        if all(each.version != version for each in same_base):
            kept = Kept(self.cluster_id, *version, now_s)
            first_edit = 1 if base else 0  # The state before the first push is "0", not "0.1".
            edit = max((each.edit + 1 for each in same_base), default=first_edit)
            if body := state.body():
                self.store.contents.keep(body)
            self.add(evolve(kept, edit=edit), data)

    def has_room_for(self, body: BodyName) -> bool:
        kept = (self.store.body_of(each.version) for each in self.entries())
        return sum(each.size for each in {body, *filter(None, kept)}) <= KEPT_BYTES

    def prune(self, needed: Collection[int] = ()) -> None:
        """Keep the newest pushes, and the newest local edits that they have overwritten, as far
        as they fit into `KEPT_BYTES`.

        All else is deleted, except for the installed version and the `needed` ones, with which
        services have last passed. A script's retries of a failed push would otherwise leave nothing
        to roll back to.
        """
        entries = self.entries()
        installed = self.store.installed()
        pushed = [n for n, each in enumerate(entries) if each.is_pushed]
        first = 0  # The position of the oldest entry that may stay.
        if len(pushed) > KEPT_VERSIONS:
            newest_dropped = pushed[-KEPT_VERSIONS - 1]
            first = newest_dropped + 1
        edits = [each for each in entries[first:] if each.edit]
        too_old = entries[:first] + edits[:-KEPT_VERSIONS]

        def must_stay(kept: Kept) -> bool:
            is_needed = kept.is_pushed and self.name_of(kept) in map(str, needed)
            return is_needed or kept.version == installed

        bodies = {self.store.body_of(each.version) for each in entries if must_stay(each)}
        for each in (each for each in reversed(entries) if not must_stay(each)):
            with_it = bodies | {self.store.body_of(each.version)}
            if each in too_old or sum(body.size for body in with_it if body) > KEPT_BYTES:
                self.store.forget(each.version)
            else:
                bodies = with_it
        self.store.tidy()
