"""Keeps logs, or their overwritten ends, in directories beside `raft.db`.

* `damaged-log-<n>/` holds the files of a corrupt log. A repair continues in new files with the
  entries that it could read, but the old files may hold more: a read error can pass, and segments
  stay valid when the state files that name them are lost. `startup.salvage` copies those back.
* `discarded-log-<n>/` holds a log that contradicted the cluster's, or that `recover` gave up.
* `replaced-log-<n>/` holds entries that a new leader overwrote, and the entry before them. They
  were never acknowledged, unless another node has lost a write without a trace. Nothing is kept
  if the disk is full, or if a snapshot replaces a log that is not known to have lost anything.

A copy stays while a warning about lost entries names it (`storage.loss_file`).
`nefia cluster recover --from-log` continues from any of them.
"""

import errno
import filecmp
import os
from collections.abc import Callable
from pathlib import Path

import structlog

from nefia.storage import files

REPLACED_PREFIX = "replaced-"
PREFIXES = (files.ASIDE_PREFIX, files.DISCARDED_PREFIX, REPLACED_PREFIX)
MAX_LOGS = 3
"""How many logs of each kind are kept."""

_UNFINISHED = ".set-aside"
_NO_HARD_LINKS = (errno.EPERM, errno.EXDEV, errno.EOPNOTSUPP, errno.EMLINK)

_log = structlog.get_logger("nefia.storage")


def keep_log(log: Path, prefix: str) -> Path | None:
    """Durably keep the current files of `log`, unless they are kept already. Raises OSError.

    They are hard links, which need no free space, so the caller must not write to them again.
    Returns the copy, or None if the log has no segments.
    """
    earlier = kept_logs(log, prefix)
    if not _segments(log):
        return None
    if earlier and _is_unreplaced(earlier[0], log):
        return earlier[0]
    unfinished = log.with_name(_UNFINISHED)
    files.remove(unfinished)
    link_files(log, unfinished)
    kept = _publish(log, prefix)
    _log.warning("log_set_aside", kept_as=str(kept))
    return kept


def keep_replaced(log: Path, name: str, segment: bytes) -> Path | None:
    """Durably keep a segment with entries of `log` that will be overwritten. Raises OSError.

    Returns the copy, or None if the disk is full. That is no error: the log itself is preallocated,
    and the quorum may need this node.
    """
    unfinished = log.with_name(_UNFINISHED)
    files.remove(unfinished)
    try:
        files.make_directory(unfinished)
        files.write_new(unfinished / name, [segment])
        kept = _publish(log, REPLACED_PREFIX)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        files.remove(unfinished)
        return None
    _log.info("entries_set_aside", kept_as=str(kept))
    return kept


def _publish(log: Path, prefix: str) -> Path:
    """Give the unfinished directory the next name with this prefix, and return that."""
    unfinished, earlier = log.with_name(_UNFINISHED), kept_logs(log, prefix)
    files.sync_directory(unfinished)
    kept = log.with_name(f"{prefix}log-{_number(earlier[0]) + 1 if earlier else 1}")
    files.rename(unfinished, kept)
    files.sync_directory(log.parent)
    return kept


def prune_logs(log: Path, prefix: str, is_needed: Callable[[Path], bool]) -> None:
    """Delete all but the newest `MAX_LOGS`. The replacement of the newest must be durable."""
    for path in kept_logs(log, prefix)[MAX_LOGS:]:
        if not is_needed(path):
            files.remove(path)


def kept_logs(log: Path, prefix: str) -> list[Path]:
    """Return the logs that were set aside under `prefix`, the newest first."""
    named = [each for each in log.parent.iterdir() if each.name.startswith(f"{prefix}log-")]
    return sorted(filter(_number, named), key=_number, reverse=True)


def _number(path: Path) -> int:
    digits = path.name.rpartition("-")[2]
    return int(digits) if digits.isdecimal() else 0


def _segments(log: Path) -> list[Path]:
    return [each for each in log.iterdir() if each.suffix == ".log" and each.is_file()]


def _is_unreplaced(kept: Path, log: Path) -> bool:
    """Return True if `log` still has all segments of `kept`, because a repair was interrupted."""
    pairs = [(each, log / each.name) for each in _segments(kept)]
    try:
        same = [one.samefile(other) or filecmp.cmp(one, other, False) for one, other in pairs]
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EIO):
            raise
        return False
    return bool(same) and all(same)


def link_files(source: Path, target: Path) -> None:
    """Create the directory `target`, with links to the regular files of `source`."""
    files.make_directory(target)
    for path in source.iterdir():
        if path.is_file():
            _link_or_copy(path, target / path.name)


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source.resolve(), target)
    except OSError as error:
        if error.errno not in _NO_HARD_LINKS:
            raise
        files.write_new(target, files.read_past_cache(source))
