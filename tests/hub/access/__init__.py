"""The access rules, in the kernel."""
