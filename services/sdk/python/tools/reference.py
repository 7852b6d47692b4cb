"""Generates the API reference with pdoc.

Usage: reference.py DIRECTORY
"""

import sys
import warnings
from pathlib import Path

import pdoc

from meridian_sdk._reader import ReaderOptions

# Applications get these objects from a client, so their constructors are internal.
CREATED_BY_CLIENT = ("Publisher", "Consumer", "Worker", "Delivery")
READER_OPTIONS = pdoc.doc.Class("meridian_sdk._reader", "ReaderOptions", ReaderOptions, ("", "")).members


def own_members(cls: pdoc.doc.Class) -> list[pdoc.doc.Doc]:
    """Includes the members of private base classes, such as `close`, which pdoc omits."""
    members = {name: each for name, each in cls.members.items() if each.taken_from[0].startswith("meridian_sdk")}
    if cls.name.endswith(CREATED_BY_CLIENT):
        del members["__init__"]
    if cls.name in ("ConsumerOptions", "GroupOptions"):
        for name in ReaderOptions.__annotations__:
            members[name].docstring = READER_OPTIONS[name].docstring
    return list(members.values())


if __name__ == "__main__":
    # These annotations exist only for type checkers, and pdoc shows their text.
    warnings.filterwarnings("ignore", "Error parsing type annotation|Cannot determine where")
    pdoc.doc.Class.own_members = property(own_members)
    pdoc.render.configure(show_source=False)
    pdoc.pdoc("meridian_sdk", "meridian_sdk.testing", output_directory=Path(sys.argv[1]))
