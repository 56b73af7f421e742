"""Lists what a restore would change besides the peers and the rights, for its preview."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from pathlib import Path

from nefia.api.cluster import SnapshotRecords
from nefia.cli.framework import Setup, with_retries
from nefia.cli.output import note
from nefia.cli.paging import all_pages
from nefia.hub.access import published_names
from nefia.state.codec import RECORDS
from nefia.state.differences import Difference, differences, is_restored, restored
from nefia.state.records import Record, TunnelRecord
from nefia.state.tunnels.rights import Rights, with_rights
from nefia.storage.snapshot.backup import opened

MAX_OF_A_KIND = 200


def changes(
    setup: Setup, file: Path, kept: Sequence[Rights], saved_ms: int, *, dry_run: bool
) -> list[str]:
    """Return a sentence for each difference. `kept` are the present rights that stay."""
    consistency = "local" if dry_run else "linearizable"  # A dry run needs no leader.
    pages = with_retries(partial(all_pages, setup, SnapshotRecords(), consistency=consistency))
    present = [RECORDS.decode(b64decode(each)) for each in pages.result.records]
    with opened(file, check=False) as (_, records):
        saved = [record for _, record in records if is_restored(record)]
    of_tunnels = [each for each in saved if isinstance(each, TunnelRecord)]
    sent: list[Record] = [each for each in saved if not isinstance(each, TunnelRecord)]
    sent += with_rights(of_tunnels, kept, saved_ms)
    after = restored(present, sent)
    for warning in published_names.warnings_in(after):
        note(f"warning: After the restore, {warning}.")
    return [*_sentences(differences(present, after))]


def _sentences(found: Iterable[Difference]) -> Iterator[str]:
    for kind, alike in groupby(found, lambda each: each.kind):
        of_kind = [*alike]
        yield from map(str, of_kind[:MAX_OF_A_KIND])
        if more := len(of_kind[MAX_OF_A_KIND:]):
            yield f"{kind.stored.kind.replace('_', ' ')}: {more} more differences."
