"""Reads and applies what older releases have stored. Nothing here serves an older program.

entries_format3  the rules by which the first release's entries are applied
sentences        the history of 0.1.0 and 0.2.0, which has sentences instead of codes
assignments      how a device was given to a person up to 0.10.0
lost_defaults    how devices were kept from a default group up to 0.10.0
trials           what a trial covered in 0.11.0
vpn_restores     what a restore did to the VPN up to 0.10.0
"""
