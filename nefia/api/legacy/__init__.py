"""Derives codes and data from the sentences of earlier versions. Nothing else parses a message."""
