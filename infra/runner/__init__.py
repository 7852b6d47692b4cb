"""Runs the checks behind `make lint`, `make check`, `make test` and `make test-full`."""

import sys

# An older Python would report a syntax error in one of the modules.
if sys.version_info < (3, 14):  # noqa: UP036
    sys.exit(f"{sys.executable} is too old: the tests and linters need Python 3.14 or later as python3")
