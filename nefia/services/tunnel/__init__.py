"""A WireGuard hub: the guard has its link, the daemon its peers (SPEC 9)."""
