"""Lets any user run the tests that validate a configuration for a root daemon."""

import os

import pytest


class RootOrThisUser(int):
    """Equals both user ids, since the tests' own files belong to the user who runs them."""

    def __eq__(self, uid):
        return uid in (0, os.getuid())

    def __ne__(self, uid):
        return not self == uid

    __hash__ = int.__hash__


@pytest.fixture(autouse=True)
def _own_files_count_as_roots(monkeypatch):
    if os.getuid() != 0:
        monkeypatch.setattr("nefia.config.validation.root_only.ROOT", RootOrThisUser())
