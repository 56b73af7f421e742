"""Invitations, sign-ins and the portal's actions, on the simulated cluster."""
