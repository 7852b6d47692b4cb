#!/usr/bin/env python3
"""Checks that every relative link in a page points to an existing file and heading.

References to the manual in source files (`docs/PAGE.md#heading`) are checked too, because error messages
and alerts show them to users. Prints each broken link, and exits with 1 if there is one.
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
FENCE = re.compile(r"^ *(```|~~~)")
HEADING = re.compile(r"^#{1,6} +(.+?) *#*$")
LINK = re.compile(r"\]\(<?([^)\s>]+)>?(?: \"[^\"]*\")?\)")
PAGE = re.compile(r"\b(docs/[\w/-]+\.md)\b(?:#([\w-]+))?")
URL_SCHEME = re.compile(r"^[a-z][a-z0-9+.-]*:")


def files(*patterns: str) -> list[Path]:
    """Lists the matching files that git tracks or does not ignore."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *patterns]
    names = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    return [path for name in sorted(set(names.split("\0"))) if name and (path := ROOT / name).is_file()]


def prose_lines(page: Path) -> Iterator[tuple[int, str]]:
    """Yields a page's lines with their numbers, skipping code blocks."""
    in_code = False
    for number, line in enumerate(page.read_text("utf-8").splitlines(), 1):
        if FENCE.match(line):
            in_code = not in_code
        elif not in_code:
            yield number, line


@cache
def anchors(page: Path) -> set[str]:
    """Returns the anchors that GitHub generates for a page's headings."""
    slugs: set[str] = set()
    for _, line in prose_lines(page):
        if heading := HEADING.match(line):
            text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading[1]).lower()
            slug = re.sub(r"[^\w\- ]", "", text).replace(" ", "-")
            count = 0
            while (unique := f"{slug}-{count}" if count else slug) in slugs:
                count += 1
            slugs.add(unique)
    return slugs


def page_errors(page: Path) -> Iterator[str]:
    for number, line in prose_lines(page):
        for target in LINK.findall(re.sub(r"`[^`]*`", "", line)):
            if URL_SCHEME.match(target):
                continue
            name, _, anchor = target.partition("#")
            destination = (page.parent / name).resolve() if name else page
            if not destination.exists():
                yield f"{page.relative_to(ROOT)}:{number}: there is no {target}"
            elif anchor and destination.suffix == ".md" and anchor not in anchors(destination):
                yield f"{page.relative_to(ROOT)}:{number}: {name or 'this page'} has no heading for #{anchor}"


def source_errors(source: Path) -> Iterator[str]:
    for number, line in enumerate(source.read_text("utf-8", errors="replace").splitlines(), 1):
        for name, anchor in PAGE.findall(line):
            if not (ROOT / name).is_file():
                yield f"{source.relative_to(ROOT)}:{number}: there is no {name}"
            elif anchor and anchor not in anchors(ROOT / name):
                yield f"{source.relative_to(ROOT)}:{number}: {name} has no heading for #{anchor}"


def main() -> int:
    pages = files("*.md")
    sources = files("*.rs", "*.go", "*.proto", "*.toml", "*.tf", "*.yml", "*.sh", "*.service", "Makefile")
    errors = [error for page in pages for error in page_errors(page)]
    errors += [error for source in sources for error in source_errors(source)]
    print(*errors or [f"checked the links of {len(pages)} pages"], sep="\n")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
