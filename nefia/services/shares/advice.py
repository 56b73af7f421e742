"""What a command tells an operator about the shares on this machine. It is not for the daemon."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import trio

from nefia.api.remarks.shares import ShareNotFenced
from nefia.base.clock import TrioNodeClock
from nefia.base.errors import NefiaError
from nefia.config import Config
from nefia.config.data_places import places_of
from nefia.guard.ipc import Share
from nefia.linux import mounts
from nefia.linux.mounts import NFS_TYPES, Mount
from nefia.services.shares.fence_client import FenceClient
from nefia.services.shares.locate import own_paths, share_at

FSTAB = Path("/etc/fstab")
_FSTAB_POINT, _FSTAB_OPTIONS = 1, 3


def exposed(config: Config, paths: Iterable[str]) -> list[ShareNotFenced]:
    """Return the risk for each share of these directories that nefia could not fence here."""
    risks = []
    found = set()
    for path in paths:
        with suppress(OSError):  # The command says itself why a directory cannot be used.
            found.add(share_at(path, own_paths(config)))
    for each in filter(None, found):
        reason = trio.run(_why_unfit, config, each.share) if each.needs_gate else each.why_exposed
        if reason:
            risks.append(ShareNotFenced(each.share.mount_point, reason))
    return sorted(risks, key=lambda risk: risk.path)


async def _why_unfit(config: Config, share: Share) -> str:
    """Ask a fence of this command's own, which is started like the daemon's."""
    fence = FenceClient(config.state_dir, TrioNodeClock(), suffix="-probe")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fence.run, lambda shares: None)
        answer = await fence.probe(share)
        nursery.cancel_scope.cancel()
    return answer.unfit


def notes_for_services(config: Config) -> list[str]:
    """Return `shared_caches` for all shares of this node's services."""
    services = (each for each in config.services if each.declared.shared_data)
    with suppress(NefiaError):  # The check of the configuration reports that.
        return [*shared_caches(each.path for each in places_of(services) if each.is_shared)]
    return []


def shared_caches(paths: Iterable[str]) -> Iterator[str]:
    """Yield a sentence for each NFS mount whose discard would hit other mounts of its export."""
    found = set()
    for path in paths:
        with suppress(OSError):
            found.add(mounts.mount_of(path))
    for mount in sorted(found):
        if mount.kind in NFS_TYPES and "nosharecache" not in mount.options:
            yield (
                f"{mount.point} is mounted without nosharecache. When nefia discards an old "
                "leader's pending writes, other programs that use that export on this machine "
                "lose theirs too, with an error. Give such programs a mount of their own, and "
                f"mount this one on every server with this line in {FSTAB}: {fstab_line(mount)}"
            )


def fstab_line(mount: Mount) -> str:
    """Return the operator's own line with the option added, or else a new one."""
    point = _escaped(mount.point)
    with suppress(OSError):
        for fields in map(str.split, FSTAB.read_text(errors="replace").splitlines()):
            is_entry = len(fields) > _FSTAB_OPTIONS and not fields[0].startswith("#")
            if is_entry and fields[_FSTAB_POINT].rstrip("/") == point:
                options = fields[_FSTAB_OPTIONS].split(",")
                kept = (each for each in options if each not in ("sharecache", "nosharecache"))
                fields[_FSTAB_OPTIONS] = ",".join([*kept, "nosharecache"])
                return " ".join(fields)
    options = [f"vers={mount.option('vers')}", "hard", "nosharecache"]
    return f"{_escaped(mount.source)} {point} nfs {','.join(options)} 0 0"


def _escaped(field: str) -> str:
    """See fstab(5)."""
    return field.replace("\\", r"\134").replace(" ", r"\040").replace("\t", r"\011")
