"""Logs that a repair replaces are kept beside `raft.db`, as `<data-dir>/damaged-log-<number>/`.

A repair continues in new files with what it could read. The old files may hold more: a read error
can pass, and segments stay sound when the state files that name them are lost. Their entries are
put back by `LogFiles.salvage`.

A log that is given up on purpose, because it contradicts the cluster's, is kept as
`discarded-log-<number>/`. Nothing reads it again.
"""

from __future__ import annotations

import errno
import os
import re
from pathlib import Path

import structlog

from nefia.storage import files

MAX_LOGS = 3
"""The number of logs that are kept. The oldest is deleted when one more is durable."""

_NAME = re.compile(rf"({files.ASIDE_PREFIX}|{files.DISCARDED_PREFIX})log-([0-9]+)")
_UNFINISHED = ".set-aside"
_NO_HARD_LINKS = (errno.EPERM, errno.EXDEV, errno.EOPNOTSUPP, errno.EMLINK)

_log = structlog.get_logger("nefia.storage")


def keep_log(log: Path, prefix: str) -> None:
    """Keep the present files of `log` durably. Raises OSError.

    They are hard links, which need no free space, so the caller must not write to them again.
    """
    sources = [each for each in log.iterdir() if each.is_file()]
    if not sources:
        return
    earlier = _kept(log)
    unfinished = log.with_name(_UNFINISHED)
    files.remove(unfinished)
    files.make_directory(unfinished)
    for source in sources:
        _link_or_copy(source, unfinished / source.name)
    files.sync_directory(unfinished)
    kept = log.with_name(f"{prefix}log-{max(earlier, default=0) + 1}")
    files.rename(unfinished, kept)
    files.sync_directory(log.parent)
    _log.warning("log_set_aside", kept_as=str(kept))
    for number in sorted(earlier, reverse=True)[MAX_LOGS - 1 :]:
        files.remove(earlier[number])


def damaged_logs(log: Path) -> list[Path]:
    """The corrupt predecessors of `log`, the newest first."""
    newest_first = [path for _, path in sorted(_kept(log).items(), reverse=True)]
    return [path for path in newest_first if path.name.startswith(files.ASIDE_PREFIX)]


def _kept(log: Path) -> dict[int, Path]:
    matches = [_NAME.fullmatch(each.name) for each in log.parent.iterdir()]
    return {int(match[2]): log.with_name(match[0]) for match in matches if match}


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source.resolve(), target)
    except OSError as error:
        if error.errno not in _NO_HARD_LINKS:
            raise
        fd = files.open_new(target)
        try:
            for part in files.read_past_cache(source):
                files.append(fd, part)
            files.sync(fd)
        finally:
            os.close(fd)
