"""The sections with which a command's help ends. The man page and the reference have them too.

Each is a table by the command's name, such as `config push` or `status`:
`neighbours`, `exit_codes` and `examples`. `ending` formats them for a terminal.
"""
