"""The replicated peers of tunnels.

`peers` is the state, `profiles` its part with owners, groups and the clients' settings, and
`access` its part with the access rules. `validation` checks the values of all three. `restores`
says what a restore does to them.
"""
