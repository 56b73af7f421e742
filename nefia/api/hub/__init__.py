"""The actions of the VPN hub and its portal. Those of a plain cluster are one level up."""
