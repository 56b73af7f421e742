"""The watch on the answers that clients get."""
