"""Reads the warnings of a part of the services."""


def warning_of(part) -> str:
    return "; ".join(map(str, part.remarks()))
