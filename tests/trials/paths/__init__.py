"""Ways to break a client's path through a hub of real daemons, and traffic that breaks nothing.

office    the hub, its clients and the office behind it
rows      the ways to break the path. Its docstring says how to add one
more_rows further ways, chosen from the guides alone
__main__  tries each row, and prints the table
mixed     ten minutes of traffic, during which status must not warn of unanswered clients
programs  the clients' traffic and the office's servers
"""
