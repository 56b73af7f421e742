"""An operator's procedures, each on Debian machines of its own that run this checkout."""
