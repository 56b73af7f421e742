"""Moves the leadership to a node that can run the services."""
