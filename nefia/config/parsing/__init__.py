"""Reads nefia.yaml (`reader`), edits it (`writer`), and reads the files of the Reactor."""
