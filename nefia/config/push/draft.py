"""Packs the bundle of a push in the daemon, and compares it with the version in force.

`nefia config push` sends its daemon a signed digest, but no files. The daemon packs the same
services and files into a *draft*, and refuses the push unless the draft has that digest. The
command stores the bundle only for an amendment, and for `--file`, whose sources a sandbox may hide.
"""

import os
from contextlib import suppress
from pathlib import Path

from attrs import frozen
from msgspec import UNSET, UnsetType

from nefia.base.errors import Conflict, NefiaError
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.base.text import format_size, is_printable
from nefia.config.data_places import Place, local_data_of, places_by_service
from nefia.config.files.sets import contents_of, entries_of
from nefia.config.kinds import kind_of
from nefia.config.loader import load, services_in_text
from nefia.config.push import bundle
from nefia.config.push.bare_operators import require_no_bare_operator
from nefia.config.push.bundle import Bundle, Origin, digest_of
from nefia.config.push.changes import describe
from nefia.config.push.content_store import body_named_by
from nefia.config.push.fallback import NoWayBack, WayBack, way_back
from nefia.config.push.history import History
from nefia.config.push.installation import stored_plan
from nefia.config.push.outline import Outline
from nefia.config.push.plan import PushPlan
from nefia.config.push.rollback import for_rollback
from nefia.config.push.source import Source
from nefia.config.push.store import Version
from nefia.config.schema.top_level import Config
from nefia.config.service_files import MAX_SCRIPT_BYTES, files_of, named_paths

KEY_LEVELS = {"check_headers": LEVEL_OF_0_12}
"""The feature level from which a member can load a service with each of these keys."""


@frozen
class Draft:
    data: bytes
    """The encoded bundle."""
    has_file_sets: bool
    levels: dict[str, int]
    """The new keys that it uses, and the feature level that each of them needs."""
    changes: list[str] | None
    """Its differences from the version in force, or None if this node has no copy of that."""
    places: dict[str, list[Place]]
    """The directories of each service's data, as far as they are known."""
    local: dict[str, list[str]]
    """Each service's `accept_local_data`."""
    services: set[str]
    """The services that differ from the version in force. Empty without a copy of that."""
    migrating: tuple[str, ...]
    """The services with `migrate`, unless this is a rollback."""
    scheduled: tuple[str, ...] = ()
    """The services with a `schedule`."""
    is_amendment: bool = False

    @property
    def is_large(self) -> bool:
        return body_named_by(self.data) is not None


def draft(
    running: Config, node_id: str, history: History, last: Version, source: Source, digest: bytes
) -> Draft:
    """Return the bundle whose digest the command has signed. Raises NefiaError."""
    assert running.path is not None
    before = stored_plan(running, history, last)
    places: dict[str, list[Place]] = {}
    local: dict[str, list[str]] = {}
    staged = _staged(history, digest) if source.is_staged else b""
    amendment = Bundle.decode(staged).amendment if staged else UNSET
    if source.rollback_of:
        data = _repacked(running, node_id, history, source)
    elif amendment:
        data = staged
        if amendment.of != last.number:
            raise Conflict("another push has come first", hint="run the command again")
    elif history.store.is_interrupted():
        raise Conflict(
            "this node has installed only a part of a version, so its files are a mix of two",
            hint="see nefia cluster status for the cause, or push from another node",
        )
    else:
        is_root = os.geteuid() == 0
        config = load(running.path, state_dir=str(running.state_dir), environ={}, is_root=is_root)
        data = staged or bundle.pack(config, source.salt, _origin(node_id, source), keeps_body=True)
        places = places_by_service(config.services)
        local = local_data_of(config.services)
        require_no_bare_operator(config, running)
        if before and not source.force:
            _require_still_copied(config, before)
            _require_built(config, before, Bundle.decode(data))
    _require_signed_bytes(running, data, digest)
    plan = PushPlan.of(running, Bundle.decode(data))
    if source.rollback_of:
        places, local = data_after_rollback(running, plan)
    return Draft(
        data=data,
        has_file_sets=bool(plan.file_sets),
        levels=_levels(plan),
        changes=describe(before, plan) if before else None,
        places=places,
        local=local,
        services=Outline.of(before).changed_by(running, plan) if before else set(),
        migrating=() if source.rollback_of else _services_with("migrate", plan),
        scheduled=_services_with("schedule", plan),
        is_amendment=bool(amendment),
    )


def draft_fallback(
    running: Config, node_id: str, history: History, source: Source, pushed: bytes, digest: bytes
) -> tuple[WayBack, bytes]:
    """Return the rollback from `pushed` that the command has signed too, and its encoded bundle.

    Its body is stored, since with the pushed variables it may be a new one. Raises NefiaError.
    """
    back = way_back(running, history, int(source.rollback_of), Bundle.decode(pushed))
    if isinstance(back, NoWayBack):
        raise Conflict(f"the signed way back is unusable: {back.why}", hint="run the command again")
    data = bundle.repack(back.bundle, source.salt, _origin(node_id, source))
    _require_signed_bytes(running, data, digest)
    if back.keeps_variables_of and (body := back.bundle.body()):
        history.store.contents.keep(body)
    return back, data


def _origin(node_id: str, source: Source) -> Origin | UnsetType:
    return Origin(source.user, node_id, source.rollback_of) if source.user else UNSET


def _staged(history: History, digest: bytes) -> bytes:
    if data := history.store.staged(digest):
        return data
    raise Conflict(
        "the daemon does not find the files that this command has packed",
        hint="another push has come first, or --config names another file; run it again",
    )


def _repacked(running: Config, node_id: str, history: History, source: Source) -> bytes:
    kept = for_rollback(running, history, history.bundle(history.find(source.rollback_of)))
    return bundle.repack(kept, source.salt, _origin(node_id, source))


def _require_signed_bytes(running: Config, data: bytes, digest: bytes) -> None:
    if digest_of(data) != digest:
        raise Conflict(
            "the files that this command has signed differ from those that the daemon reads "
            f"through {running.path}",
            hint="they were edited meanwhile, or --config names another file; run it again",
        )


def _levels(plan: PushPlan) -> dict[str, int]:
    sections = (each for each in plan.services() if isinstance(each, dict))
    used = {key for section in sections for key in section}
    levels = {key: level for key, level in KEY_LEVELS.items() if key in used}
    entries = entries_of(plan.file_sets)
    if any(entry.is_built_database for entry in entries.values()):
        levels["files: with a database of a build"] = LEVEL_OF_0_12
    if not all(map(is_printable, entries)):
        levels["files: with an invisible character in a name"] = LEVEL_OF_0_12
    return levels


def _services_with(key: str, plan: PushPlan) -> tuple[str, ...]:
    sections = (each for each in plan.services() if isinstance(each, dict))
    return tuple(str(each.get("name")) for each in sections if each.get(key))


def data_after_rollback(
    running: Config, plan: PushPlan
) -> tuple[dict[str, list[Place]], dict[str, list[str]]]:
    """Return `places` and `local` of the draft of a rollback.

    They are empty unless the keys change, since a project's volumes depend on its files too.
    """
    with suppress(NefiaError):  # The start of each service checks its data in any case.
        services = services_in_text(running, plan.text)
        before = {each.name: each.declared for each in running.services}
        if {each.name: each.declared for each in services} != before:
            return places_by_service(services), local_data_of(services)
    return {}, {}


def not_portable(config: Config) -> list[Path]:
    """Return the files that the services name, and that are too large or compiled to be copied."""
    copied = files_of(config)
    return [path for path in named_paths(config) if path.is_file() and path not in copied]


def _require_still_copied(config: Config, before: PushPlan) -> None:
    """Raise Conflict for a file that the last push has copied, and that this push would skip."""
    for path in not_portable(config):
        if Path(os.path.abspath(path)) in before.files:
            raise Conflict(
                f"{path} is now larger than {format_size(MAX_SCRIPT_BYTES)} or a compiled "
                "program, so the other nodes would keep their old copy",
                hint="name it in the service's files:, or add --force and copy it yourself",
            )


def _require_built(config: Config, before: PushPlan, coming: Bundle) -> None:
    """Raise Conflict if the push changes the sources of an image that has not been built since."""
    was = contents_of(before.file_sets)
    now = contents_of(coming.file_sets)
    changed = [path for path, content in now.items() if was.get(path) != content]
    changed += [path for path in was if path not in now and not os.path.lexists(path)]
    names = {each.get("name") for each in before.services()}
    kinds = [kind_of(each) for each in config.services if each.name in names]
    if stale := [sentence for kind in kinds for sentence in kind.unbuilt(changed)]:
        copying = "Then copy the image to the other servers with docker save and docker load"
        raise Conflict(
            "\n".join([*stale, copying]),
            hint="if the image has the change already, add --force",
        )
