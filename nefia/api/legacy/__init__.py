"""Recognizes the answers of a daemon of the previous release."""
