"""The example clients keep their promises across broker restarts and on long streams."""

import dataclasses
import json
import os
import re
import shutil

import pytest
from websockets.sync.client import connect

from docs.doc_runner import Terminal, load, wait_until
from support.settings import REPOSITORY

CHROMIUM = os.environ.get("CHROMIUM") or shutil.which("chromium-headless-shell") or shutil.which("chromium")


def publish(terminal: Terminal, first: int, last: int, symbol: str = "OLD") -> None:
    """Publishes one trade for each size from `first` to `last`."""
    row = f'{{"symbol":"{symbol}","price":1.0,"size":&}}'
    terminal.shell(f"seq {first} {last} | sed 's/.*/{row}/' | streamcast-uring publish ws://127.0.0.1:8765/trades")


def publish_during_outage(terminal: Terminal, signal: str, first: int, last: int, symbol: str = "OLD") -> None:
    """Stops the broker, adds rows that no connected client can have seen live, and starts it again."""
    terminal.shell(f"kill -{signal} $! && wait")
    # The same data root, served on a port that the client under test does not know.
    with Terminal(terminal.directory.parent / f"outage-{first}") as other:
        other.shell(f"cd '{terminal.directory}'\nstreamcast-uring &")
        publish(other, first, last, symbol)
        other.shell(f"kill -{signal} $! && wait")
    terminal.shell("streamcast-uring &")


@pytest.mark.parametrize("signal", ["TERM", "KILL"])
def test_readme_subscriber_misses_no_row_across_a_restart(signal, tmp_path):
    with Terminal(tmp_path) as terminal:
        blocks = terminal.run_until_broker_starts(load("README.md"))
        subscriber = terminal.start(next(block for block in blocks if block.language == "python" and "endless" in block.attributes))
        publish(terminal, 1, 100)
        subscriber.wait_for_output("…100}")
        publish_during_outage(terminal, signal, 101, 200)
        publish(terminal, 201, 300)
        subscriber.wait_for_output("…300}")
        lines = [line.split(" ", 1) for line in subscriber.output().splitlines()]
        received = [(int(offset), int(re.search(r"'size': (\d+)", row)[1])) for offset, row in lines]
        assert received == [(n, n) for n in range(1, 301)]


def test_readme_shows_the_rust_examples():
    """The workspace build compiles these, and the `dependent` suite runs them."""
    shown = [block.code for block in load("README.md") if block.language == "rust"]
    sources = [(REPOSITORY / path).read_text() for path in ("examples/embedded.rs", "crates/client/examples/subscribe.rs")]
    assert shown == [source[source.index("\nuse ") + 1 :] for source in sources]


def test_readme_works_after_150_000_rows(tmp_path):
    """That is beyond the default `max_replay`, and the table does not have the rows yet."""
    with Terminal(tmp_path) as terminal:
        blocks = terminal.run_until_broker_starts(load("README.md"))
        publish(terminal, 1, 150_000)
        for block in blocks:
            if "endless" in block.attributes:
                # Every subscriber must get as far as the second row that the README publishes.
                block = dataclasses.replace(block, expected="…150002…XYZ…")
            elif "psql" in block.code:
                block = dataclasses.replace(block, expected="…ABC,10.50,10.50…OLD,1.00,…XYZ,7.25,10.50")
                assert terminal.shell("streamcast-uring query --format csv 'SELECT count(*) AS n FROM trades'").split() == ["n", "150002"]
            terminal.run(block)


@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")
def test_browser_page_shows_the_latest_prices_and_resumes(tmp_path):
    with Terminal(tmp_path) as terminal:
        for block in load("docs/guides/browser.md"):
            terminal.run(block)
        profile = tmp_path / "chromium"
        browser = terminal.spawn([
            CHROMIUM, "--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--disable-background-networking",
            "--remote-debugging-port=0", f"--user-data-dir={profile}", (terminal.directory / "prices.html").as_uri(),
        ])
        port_file = profile / "DevToolsActivePort"
        port = wait_until(lambda: port_file.exists() and port_file.read_text().split(), browser.report)[0]
        list_pages = f"curl -s http://127.0.0.1:{port}/json/list | jq -r '.[] | select(.type == \"page\").webSocketDebuggerUrl'"
        with connect(wait_until(lambda: terminal.shell(list_pages).strip(), browser.report), proxy=None) as devtools:

            def page_text() -> str | None:
                call = {"id": 1, "method": "Runtime.evaluate", "params": {"expression": "document.body.innerText.trim()"}}
                devtools.send(json.dumps(call))
                return json.loads(devtools.recv()).get("result", {}).get("result", {}).get("value")

            wait_until(lambda: page_text() == "ABC 10.75\nXYZ 7.25", page_text)
            publish_during_outage(terminal, "TERM", 1, 1, "NEW")
            wait_until(lambda: page_text() == "ABC 10.75\nXYZ 7.25\nNEW 1", page_text)
