"""Real programs under the shipped units, each deployed as its own manual says."""
