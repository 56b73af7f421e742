"""The replicated peers of tunnels.

`peers` is the state, `profiles` its part with owners, groups and the clients' settings, and
`access` its part with the access rules. `validation` checks the values of all three. `rights`
says what a restore keeps of them.
"""
