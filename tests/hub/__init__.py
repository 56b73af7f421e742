"""The hub, in the folders of `nefia/hub`. Tests on real daemons are in `tests/end_to_end`."""
