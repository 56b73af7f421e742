"""The tests mirror the package: one folder for each of its layers."""

from pathlib import Path

ROOT = Path(__file__).parent.parent
"""The root of the checkout."""
