"""Detects a second owner of a virtual IP."""
