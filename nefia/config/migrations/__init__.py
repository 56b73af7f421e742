"""Reads what older releases have written into the configuration, or beside it.

former_hooks  the hooks that 0.2.0 wrote into a tunnel's file
carried_over  the record of the services that are older than 0.10.0
"""
