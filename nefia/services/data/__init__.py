"""Starts a service only on the data that it last wrote to, or on a verified copy.

nefia never copies, deletes or rolls back data. `nefia data accept` marks a directory with a random
token (`directories`), and has the cluster record that token (`acceptance`). The first time, it asks
what the other servers have (`other_copies`). `keeper` compares the tokens before each start.
"""
