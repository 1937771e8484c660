"""Relative links resolve, and the documentation stays within its word budget."""

import re
import subprocess
from pathlib import Path
from urllib.parse import unquote, urlsplit

from docs.doc_runner import FENCE
from support.settings import REPOSITORY

LINK = re.compile(r"\]\(([^)\s]+)[^)]*\)|^\[[^\]]+\]: +(\S+)", re.MULTILINE)


def markdown_files() -> list[Path]:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "*.md"]
    names = subprocess.run(command, cwd=REPOSITORY, check=True, capture_output=True, text=True).stdout.split("\0")
    return [REPOSITORY / name for name in names if (REPOSITORY / name).is_file()]


def links(page: Path) -> list[str]:
    prose = re.sub(r"`[^`\n]*`", "", FENCE.sub("", page.read_text()))
    return [inline or reference for inline, reference in LINK.findall(prose)]


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub derives from the headings."""
    headings = re.findall(r"^#+ (.*)$", FENCE.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def words(page: Path) -> int:
    return len(page.read_text().split())


def test_relative_links_resolve():
    pages = markdown_files()
    assert REPOSITORY / "README.md" in pages
    broken = []
    for page in pages:
        for link in links(page):
            url = urlsplit(link)
            if url.scheme:
                continue
            target = page.parent / unquote(url.path) if url.path else page
            if not target.exists() or (url.fragment and target.suffix == ".md" and url.fragment not in anchors(target)):
                broken.append(f"{page.relative_to(REPOSITORY)}: {link}")
    assert not broken, "\n".join(broken)


def test_readme_and_index_link_to_every_guide():
    guides = set(REPOSITORY.glob("docs/guides/*.md"))
    assert guides
    for page in (REPOSITORY / "README.md", REPOSITORY / "docs" / "README.md"):
        assert guides - {page.parent / link for link in links(page)} == set(), page


def test_readme_has_at_most_1000_words():
    assert words(REPOSITORY / "README.md") <= 1_000


def test_handwritten_pages_have_at_most_45_000_words():
    generated = {REPOSITORY / "docs" / "reference" / name for name in ("cli.md", "configuration.md", "error-codes.md", "metrics.md")}
    assert sum(map(words, {REPOSITORY / "README.md", *REPOSITORY.glob("docs/**/*.md")} - generated)) <= 45_000
