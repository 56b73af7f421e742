"""Tests of README.md and docs/: their text is checked, and their examples are run."""
