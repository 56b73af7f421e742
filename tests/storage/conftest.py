"""Fixtures for all tests of the storage."""

import pytest

from nefia.storage import files


@pytest.fixture(autouse=True)
def _reads_are_retried_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "READ_RETRY_SECONDS", (0, 0))


@pytest.fixture
def small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "PART_BYTES", 64 * 1024)
    monkeypatch.setattr("nefia.storage.wal.log_files.SEGMENT_BYTES", 64 * 1024)
