"""Lists the keys of the store that a restore would change, for its preview.

Their values are the data of users' programs, and may be secret. So they are not shown.
"""

from base64 import b64decode
from collections.abc import Iterable
from pathlib import Path

from nefia.api.cluster import RecordsPage
from nefia.state.codec import RECORDS
from nefia.state.records import KeyValue, Record
from nefia.storage.snapshot.backup import opened

MAX_LISTED = 200


def changes(file: Path, present: RecordsPage) -> list[str]:
    """Return a sentence for each difference between the snapshot in `file` and the cluster."""
    now = _by_key(RECORDS.decode(b64decode(each)) for each in present.records)
    with opened(file, check=False) as (_, records):
        saved = _by_key(record for _, record in records)
    keys = sorted(key for key in now.keys() | saved.keys() if now.get(key) != saved.get(key))
    sentences = []
    for key in keys[:MAX_LISTED]:
        if key not in saved:
            sentences.append(f"key value {key} would be deleted.")
        elif key not in now:
            sentences.append(f"key value {key} would be added.")
        else:
            sentences.append(f"key value {key} would be changed.")
    if len(keys) > MAX_LISTED:
        sentences.append(f"key value: {len(keys) - MAX_LISTED} more differences.")
    return sentences


def _by_key(records: Iterable[Record]) -> dict[str, KeyValue]:
    return {each.key: each for each in records if isinstance(each, KeyValue)}
