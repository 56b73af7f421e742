"""The copies of open connections."""
