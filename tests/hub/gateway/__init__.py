"""Address translation, firewalls and uplinks."""
