"""Every kind of fenced service under the shipped units, on three Debian machines."""
