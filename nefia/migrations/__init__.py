"""Reads what older releases have stored. Nothing here serves an older program.

    log_format3      converts a data directory of the first release
    entries_format3  the rules by which that release's entries are applied
    sentences        the history of 0.1.0 and 0.2.0, which has sentences instead of codes
    former_hooks     the hooks that 0.2.0 wrote into a tunnel's file
    carried_over     the record of the services that are older than 0.10.0
    vpn_restores     what a restore did to the VPN up to 0.10.0

Each module belongs to the layer of the code that calls it.
"""
