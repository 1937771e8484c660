"""The commands of the README, the tutorial and the guides run in order and print what the pages show."""

import contextlib
import re

import pytest

from docs.doc_runner import Terminal, load, matches, parse
from support.settings import REPOSITORY

GUIDES = sorted(str(path.relative_to(REPOSITORY)) for path in REPOSITORY.glob("docs/guides/*.md"))


@contextlib.contextmanager
def environment_for(page: str):
    """The environment variables that a page expects its reader to have set."""
    if page in ("docs/guides/s3.md", "docs/guides/replication.md"):
        from support import s3

        with s3.Server("my-bucket") as server:
            yield server.environment()
    else:
        yield {}


@pytest.mark.parametrize("page", ["README.md", "docs/getting-started.md", *GUIDES])
def test_page_runs(page, tmp_path):
    blocks = load(page)
    assert any(block.expected for block in blocks), "the page shows no output"
    with environment_for(page) as environment, Terminal(tmp_path, environment) as terminal:
        for block in blocks:
            terminal.run(block)


def test_monitoring_guide_names_existing_metrics(tmp_path):
    page = "docs/guides/monitoring.md"
    named = set(re.findall(r"\bstreamcast_\w+", (REPOSITORY / page).read_text()))
    assert len(named) > 5
    with Terminal(tmp_path) as terminal:
        terminal.run_until_broker_starts(load(page))
        terminal.shell("""curl -sf -X PUT http://127.0.0.1:8765/v1/streams/events/cursors/reader -d '{"offset":1}'""")
        exported = set(re.findall(r"\bstreamcast_\w+", terminal.shell("curl -s http://127.0.0.1:8765/metrics")))
    assert named - exported == set()


@pytest.mark.parametrize("page", [
    "```\nls\n```\n",
    "```toml\nroot = 'data'\n```\n",
    "```toml file=unnamed.toml\nroot = 'data'\n```\n",
    "```text\noutput of nothing\n```\n",
    "```sh skip\nsudo true\n```\n",
    "```sh skip=slow\nstreamcast-uring doctor\n```\n",
    "```sh skip=root\nsudo true && streamcast-uring doctor\n```\n",
    "```sh endless\nyes\n```\n",
    "```sh\nunterminated\n",
])
def test_untested_block_is_rejected(page):
    with pytest.raises(ValueError):
        parse(page, "page.md")


@pytest.mark.parametrize("page", [
    "```sh\nfalse\ntrue\n```\n",
    "```python\nraise SystemExit(1)\n```\n",
    "```sh\necho 1\n```\n```text\n2\n```\n",
    "```sh endless\necho 1\n```\n```text\n2\n```\n",
])
def test_failing_block_fails_the_page(page, tmp_path):
    with Terminal(tmp_path) as terminal, pytest.raises(AssertionError):
        terminal.run(parse(page, "page.md")[0])


def test_only_timestamps_and_ellipses_are_wildcards():
    assert matches("[1,1799000000000000,{…}]", '[1,1799000000000123,{"n":1}]\n')
    assert not matches("[1,1799000000000000,{…}]", '[2,1799000000000123,{"n":1}]\n')
    assert not matches("1", "1\n2\n")
