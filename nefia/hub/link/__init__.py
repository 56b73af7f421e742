"""Configures and watches the link that the guard has created, with its peers and routes."""
