"""Checks that the settings agree with each other and with this machine."""
