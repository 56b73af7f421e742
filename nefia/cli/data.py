"""`nefia data`: tell the cluster where the services' data is."""

import os
import secrets
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress

import click

from nefia.api.cluster import GetMembers, GetStatus
from nefia.api.data import AcceptedDirectory, DataAccept, DataList, MarkedDirectory
from nefia.api.remarks.data import UNDER_THE_MOUNT
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    LossNotAccepted,
    NefiaError,
    NotFound,
    Permission,
)
from nefia.base.text import without_controls
from nefia.cli.confirmation import confirm
from nefia.cli.data_loss import confirm_start_on_other_data
from nefia.cli.field_options import field_option
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.options import reading_state, yes_option
from nefia.cli.output import line, note, show_data, show_table
lazy from nefia.config import Config, ServiceConfig
lazy from nefia.config.data_places import Place, layout_of, local_data_of, places_by_service
lazy from nefia.config.kinds import kind_of
lazy from nefia.config.schema.data import data_directory
lazy from nefia.guard.stop_budget import SAVING_SECONDS
lazy from nefia.services.data import directories
lazy from nefia.services.shares import advice

ACCEPT_SECONDS = 24 * 3600.0
"""A digest reads every byte of the data."""
OF_SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/etc")
"""Programs and settings, which each machine has. A link to them, as in a virtual environment,
leaves no data behind."""
FLEETING = ("/tmp", "/dev", "/proc", "/run", "/var/log")
"""A link to a socket or a log leaves no data behind either. Commands can also write to /var/cache
and /var/tmp, but a database there would outlast a boot, and so seem safe."""


@click.group(cls=Group)
def data() -> None:
    """Tell the cluster where the services' data is."""


@data.command("list")
@reading_state
@pass_setup
def list_(setup: Setup) -> None:
    """List the accepted directories, with the node that has each."""
    if show_data(answer := setup.answer(DataList())):
        return
    rows = (
        (each.path, each.holder or "(shared)", "void" if each.is_void else "accepted")
        for each in answer.result.directories
    )
    show_table(["DIRECTORY", "HOLDER", "STATE"], rows)


@data.command()
@click.argument("paths", metavar="[DIRECTORY]...", nargs=-1, type=click.Path(readable=False))
@click.option("--shared", is_flag=True, help="A DIRECTORY that nefia.yaml lacks is a share.")
@field_option(DataAccept, "holder", metavar="NODE", default="")
@field_option(DataAccept, "accept_loss")
@yes_option
@pass_setup
def accept(
    setup: Setup, paths: Sequence[str], *, shared: bool, holder: str, accept_loss: bool, yes: bool
) -> None:
    """Declare that this node's directories have the services' data.

    Without a DIRECTORY, these are all `data` and `shared_data` of this node's nefia.yaml. If the
    data is on another node, stop its services and copy it first. Both copies are then compared.
    The same goes for a service that is to use another directory than before.
    """
    status = setup.call(GetStatus())
    node_id = status.node_id
    known = {each.path: each for each in setup.call(DataList()).directories}
    config = setup.load()
    services = config.services
    declared = places_by_service(services, creates=True)
    places = _chosen([each for its in declared.values() for each in its], paths, shared=shared)
    new = [each for each in places if not _is_accepted(each, known.get(each.path), node_id)]
    for each in [] if paths else new:
        _require_mounted(each, known.get(each.path))
    if accept_loss:
        holders = {known[each.path].holder for each in new if each.path in known}
        _warn_of_silent_holders(setup, holders - {"", node_id})
        confirm_start_on_other_data(status, yes=yes)
    else:
        _require_no_link_out(new, services, declared)
    _confirm_exposed_shares(config, new, yes=yes)
    token = secrets.token_hex(directories.TOKEN_BYTES)
    try:
        for each in new:
            _mark(each, token)
        always_mounted = _always_mounted(services, declared)
        marked = [
            MarkedDirectory(it.path, it.is_shared, it.is_shared and it not in always_mounted)
            for it in new
        ]
        # An --accept-loss for one directory must not also give up another.
        layout = {} if paths else layout_of(declared)
        request = DataAccept(marked, token, accept_loss, layout, local_data_of(services), holder)
        left = setup.call(request, timeout=ACCEPT_SECONDS).left
    except NefiaError as error:
        for each in new if error.changed is False else ():
            with suppress(OSError):
                directories.unmark(each, token)
        raise
    _tidy_marks(places, new, token, known)
    if not (places or left):
        setup.has_changed = False  # The request had nothing to record.
        raise InvalidArgument(
            "no service in this node's nefia.yaml has data or shared_data",
            hint="add the key, or name the directory",
        )
    for sentence in advice.shared_caches(each.path for each in places if each.is_shared):
        note(sentence)
    accepted = [each.path for each in places]
    if show_data({"directories": accepted, "left": left, "changed": bool(new or left)}):
        return
    for each in places:
        what = "is a share" if each.is_shared else f"is on {node_id}"
        line(f"{each.path} {what}{'' if each in new else ', as before'}.")
    for path in left:
        line(f"The services leave {path}.")


def _confirm_exposed_shares(config: Config, new: Sequence[Place], *, yes: bool) -> None:
    """The daemon may not have read this nefia.yaml, or have any service yet, so this asks."""
    risks = advice.exposed(config, (each.path for each in new if each.is_shared))
    for risk in risks:
        note(f"warning: {risk}.")
    if risks:
        confirm(
            "Accept that a failover can then lose acknowledged writes, or corrupt a database?",
            yes=yes,
            hint="to accept that risk, add --yes",
            refusal=LossNotAccepted,
        )


def _warn_of_silent_holders(setup: Setup, holders: set[str]) -> None:
    members = setup.call(GetMembers()).members if holders else ()
    for silent in (each.id for each in members if each.id in holders and not each.reachable):
        note(
            f"warning: {silent} does not answer. If it is only cut off, its services may go on "
            f"saving there for up to {SAVING_SECONDS:g} s after the cut, while they start here."
        )


def _always_mounted(
    services: Sequence[ServiceConfig], declared: Mapping[str, list[Place]]
) -> list[Place]:
    """Return the places of the services before which nothing could mount a volume."""
    places: list[Place] = []
    for each in services:
        places += declared.get(each.name, ())
        if kind_of(each).may_mount:
            break
    return places


def _tidy_marks(
    places: Sequence[Place],
    new: Sequence[Place],
    token: str,
    known: Mapping[str, AcceptedDirectory],
) -> None:
    for each in places:
        if each in new:
            with suppress(OSError):  # A share may have no attributes.
                directories.remove_older_attributes(each.path, token)
        elif each.is_shared:
            # Its token may be from an earlier release, or have lost its date in a copy.
            directories.postdate(each, known[each.path].token)


def _chosen(places: Sequence[Place], paths: Sequence[str], *, shared: bool) -> list[Place]:
    declared = {each.path: each for each in places}
    try:
        named = [data_directory(os.path.abspath(each)) for each in paths]
    except ValueError as error:
        raise InvalidArgument(str(error)) from None
    return [declared.get(path, Place(path, shared)) for path in dict.fromkeys(named or declared)]


def _has_token(record: AcceptedDirectory) -> bool:
    try:
        return directories.has_mark(Place(record.path, not record.holder), record.token)
    except OSError as error:
        raise Permission(f"{record.path} cannot be read: {error.strerror}") from None


def _is_accepted(place: Place, record: AcceptedDirectory | None, node_id: str) -> bool:
    if record is None or record.is_void:
        return False
    return record.holder == ("" if place.is_shared else node_id) and _has_token(record)


def _require_mounted(place: Place, record: AcceptedDirectory | None) -> None:
    """An --accept-loss that is meant for other data must not also give up a share."""
    if record and not record.holder and not _has_token(record):
        raise Conflict(
            f"{place.path} is not the share that was accepted",
            hint=f"mount it. {UNDER_THE_MOUNT}. Only if its data is lost for good, run nefia data "
            f"accept --accept-loss {shlex.quote(place.path)}",
        )


def _require_no_link_out(
    new: Sequence[Place], services: Sequence[ServiceConfig], declared: Mapping[str, list[Place]]
) -> None:
    """Raise Conflict for a link whose target a move or a failover would leave behind."""
    allowed = [*FLEETING, *OF_SYSTEM, *(each.path for each in new)]
    allowed += [each.path for its in declared.values() for each in its]
    allowed += [path for paths in local_data_of(services).values() for path in paths]
    allowed += [path for service in services for path in service.all_files]
    in_containers = [
        it for each in services if kind_of(each).has_own_root for it in declared[each.name]
    ]
    for place in (each for each in new if each not in in_containers):
        try:
            found = directories.link_that_leaves(place.path, allowed)
        except OSError:
            continue  # `_mark` says why the directory cannot be used.
        if found:
            link, target = map(without_controls, found)
            raise Conflict(
                f"{link} leads to {target}, which is in no declared directory, so a failover or "
                "a move would leave it behind",
                hint="move it in place of the link, or name its directory in the service's data, "
                "shared_data or accept_local_data too. If it is code, list it in files:",
            )


def _mark(place: Place, token: str) -> None:
    try:
        directories.mark(place, token)
    except FileNotFoundError, NotADirectoryError:
        raise NotFound(
            f"there is no directory {place.path}",
            hint="look up where the program's own configuration keeps its data, and name that "
            "directory in nefia.yaml. If it is this one, mount it. Create it, for the service's "
            "user, only if the program has no data yet and is set to write there",
        ) from None
    except OSError as error:
        raise Permission(
            f"{place.path} cannot be marked: {error.strerror}",
            hint="run this as root. `data` needs a file system with extended attributes",
        ) from None
