"""Background checks that produce the warnings in the status."""
