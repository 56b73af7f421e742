"""Helps to declare the fields of results."""

from __future__ import annotations

from typing import TypeVar

from msgspec import field

T = TypeVar("T")


def always_sent(default: T) -> T:
    """Return a default that `omit_defaults` does not omit, for a key that older versions lack."""
    return field(default_factory=lambda: default)
