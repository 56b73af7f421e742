"""Reads and writes nefia.yaml and the files that it names."""
