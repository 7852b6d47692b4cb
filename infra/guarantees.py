#!/usr/bin/env python3
"""Checks that every row of the table of guarantees names a test or a simulation invariant, and that these exist.

The rules are in docs/internals/invariants.md#checks-of-the-guarantees. Prints each fault, and exits with 1 if there is
one.
"""

import re
import subprocess
import sys
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PAGE = "docs/get-started/guarantees.md"
CHECKS_COLUMN = "Checked by"
# Each simulation's sources, and the file among them that declares `enum Invariant`.
SIMULATIONS = {"chaos/nodes/src": "violation.rs", "chaos/sim/src": "check/mod.rs"}
# These files list invariants without checking them.
NOT_CHECKERS = ("mutants.rs", "*tests.rs")

COMMENT_OR_LITERAL = re.compile(
    r"""//[^\n]* | /\*.*?\*/ | \bb?r(\#*)".*?"\1 | "(?:\\.|[^"\\])*" | '(?:\\.|[^'\\])'""", re.DOTALL | re.VERBOSE
)
# Relies on rustfmt: an item ends with its first line, or with a brace at its own indentation.
TEST_ONLY_ITEM = re.compile(r"^( *)#\[cfg\(test\)\]\n(?:[^{;]*;|[^{;]*\{(?:[^\n]*\}$|.*?^\1\}))", re.DOTALL | re.M)
IMPORT = re.compile(r"\buse [^;]*;")
TEST_FUNCTION = re.compile(r"#\[(?:tokio::)?test\b[^]]*\]\s*(?:#\[[^]]*\]\s*)*(?:async )?fn (\w+)\(")
INVARIANT_ENUM = re.compile(r"\benum Invariant \{(.*?)\}", re.DOTALL)


@dataclass(frozen=True)
class Row:
    line_number: int
    checks: list[str]


def table_cells(line: str) -> list[str]:
    return [cell.strip() for cell in re.split(r"(?<!\\)\|", line.strip().removeprefix("|").removesuffix("|"))]


def table_rows(page: str) -> Iterator[Row]:
    """Yields every table row of the page, so that a row cannot avoid the check by leaving its table."""
    column = None
    for number, line in enumerate(page.splitlines(), 1):
        if not line.lstrip().startswith("|"):
            column = None
            continue
        cells = table_cells(line)
        if CHECKS_COLUMN in cells:
            column = cells.index(CHECKS_COLUMN)
        elif not all(re.fullmatch(r":?-+:?", cell) for cell in cells):
            cell = cells[column] if column is not None and column < len(cells) else ""
            yield Row(number, re.findall(r"`([^`]+)`", cell.partition("Not covered")[0]))


@cache
def rust_code(source: Path) -> str:
    """Returns a file's text without comments, strings and character literals."""
    return COMMENT_OR_LITERAL.sub("", source.read_text("utf-8"))


def is_compiled(source: Path) -> bool:
    """Whether a chain of `mod` declarations leads from a crate's root to the file."""
    is_test_binary = source.parent.name == "tests" and (source.parent.parent / "Cargo.toml").is_file()
    if source.name in ("lib.rs", "main.rs") or is_test_binary:
        return True
    module = source.parent if source.name == "mod.rs" else source.with_suffix("")
    parents = [module.parent / name for name in ("lib.rs", "main.rs", "mod.rs")] + [module.parent.with_suffix(".rs")]
    return any(
        parent.is_file() and re.search(rf"\bmod {re.escape(module.name)};", rust_code(parent)) and is_compiled(parent)
        for parent in parents
    )


def sources_mentioning(root: Path, names: Collection[str]) -> list[Path]:
    """Lists the compiled Rust files that contain any of the names, among those that git tracks or does not ignore."""
    patterns = [argument for name in names for argument in ("-e", name)]
    command = ["git", "grep", "-lzF", "--untracked", *patterns, "--", "*.rs"]
    result = subprocess.run(command, cwd=root, stdout=subprocess.PIPE, text=True)
    if result.returncode != 1:  # 1 means that nothing matches.
        result.check_returncode()
    return [root / name for name in result.stdout.split("\0") if name and is_compiled(root / name)]


def raises_invariant(source: Path, name: str) -> bool:
    """Whether the file builds a violation of the invariant, or passes the invariant on with a result."""
    if any(source.match(pattern) for pattern in NOT_CHECKERS) or name not in rust_code(source):
        return False
    code = IMPORT.sub("", TEST_ONLY_ITEM.sub("", rust_code(source)))
    variant = rf"(?:Invariant::)?{re.escape(name)}"
    forms = (
        rf"\b{variant}\s*\.violated\(",
        rf"\(\s*(?:\w+,\s*)?{variant},",  # report(Name, detail), or eventually(context, Name, check)
        rf"\{{\s*{variant}\s*\}}",  # let invariant = if condition { Name } else { Other };
    )
    return any(re.search(form, code) for form in forms)


def invariant_error(root: Path, sources: Collection[Path], name: str) -> str | None:
    for folder, file in SIMULATIONS.items():
        declaration = root / folder / file
        variants = INVARIANT_ENUM.search(rust_code(declaration)) if declaration.is_file() else None
        if variants and name in re.findall(r"\w+", variants[1]):
            if any(source.is_relative_to(root / folder) and raises_invariant(source, name) for source in sources):
                return None
            return f"no checker in {folder} raises the invariant {name}: restore the checker, or name another check"
    return f"no simulation declares the invariant {name}: restore it, or name another check"


def test_error(sources: Collection[Path], name: str) -> str | None:
    candidates = (code for code in map(rust_code, sources) if name in code)
    count = sum(TEST_FUNCTION.findall(code).count(name) for code in candidates)
    if count == 0:
        return f"no compiled test function is named {name}: restore it, or name another check"
    if count > 1:
        return f"{count} test functions are named {name}: rename all but the one that checks this row"
    return None


def page_errors(root: Path) -> Iterator[str]:
    rows = list(table_rows((root / PAGE).read_text("utf-8")))
    if not rows:
        yield f'{PAGE}: there is no table of guarantees: add one with the column "{CHECKS_COLUMN}"'
    names = {name for row in rows for name in row.checks}
    sources = sources_mentioning(root, names) if names else []
    errors = {
        name: invariant_error(root, sources, name) if name[0].isupper() else test_error(sources, name) for name in names
    }
    for row in rows:
        if not row.checks:
            yield f'{PAGE}:{row.line_number}: the row names no test or invariant: add one under "{CHECKS_COLUMN}"'
        yield from (f"{PAGE}:{row.line_number}: {errors[name]}" for name in row.checks if errors[name])


def main() -> int:
    errors = list(page_errors(ROOT))
    print(*errors or [f"found every test and invariant that {PAGE} names"], sep="\n")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
