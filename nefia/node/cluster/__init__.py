"""Bootstrap, membership changes and the detection of a second cluster."""
