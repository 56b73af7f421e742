"""The daemon's side of the guard."""
