"""Virtual IPs and their routes."""
