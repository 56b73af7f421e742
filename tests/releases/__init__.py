"""Compatibility with the releases: their data opens, and their programs run beside today's."""

from tests import ROOT

RELEASES = (
    "e82f0cb",
    "c22b662",
    "6a9db37",
    "83fbd0e",
    "bda0c91",
    "7d08af8",
    "fbd323d",
    "03be83a",
    "1c2f50d",
    "d02d434",
    "c0ae07d",
    "3e5d720",
)
"""The released commits, oldest first."""

FIXTURES = ROOT / "fixtures" / "releases"
