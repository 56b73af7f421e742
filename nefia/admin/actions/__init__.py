"""The actions of the admin API: their parameters and their handlers."""
