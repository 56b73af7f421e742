"""A pytest plugin that prints each failure at once: a session in the guest takes half an hour."""

import sys


def pytest_runtest_logreport(report):
    if report.failed:
        print(f"\n{report.longreprtext}\n{report.capstdout}", file=sys.__stdout__, flush=True)
