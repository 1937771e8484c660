"""Finds the highest delivery rate of a broker with 1 to N shard cores.

One generator saturates at about the rate of one shard, so several load the broker at once, each through its own durable
stream. The subscribers of every stream are spread over all shards.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

SUBSCRIBERS_PER_GENERATOR = 250
BATCH_ROWS = 100
P99_LIMIT_MS = 50
MIN_DELIVERED_FRACTION = 0.97
#: Deliveries per second and shard at which the search starts, and the number of rates that it tries.
START_RATE = 4e6
STEPS = 8
#: The generator's default columns.
COLUMNS = {"event_ts": "integer", "symbol": "string", "venue": "string", "price": "number", "size": "integer", "id": "integer"}
SCENARIO = """name = "step"
title = "One rate of the search"
peers = ["streamcast-uring-shared"]
[[case]]
kind = "fanout"
name = "step"
subscribers = {subscribers}
batch = {batch}
rate = {rate:f}
warm_s = 1.0
measure_s = 2.5
drain_s = 2.0
sample_every = 101
"""


class Layout(NamedTuple):
    """Cores of one measurement. The background threads share the writer's."""

    shards: list[int]
    writer: int
    generators: list[int]


def layouts(cores: list[int]) -> list[Layout]:
    """Returns layouts with 1, 2, 4 or more shards, up to the most for which each shard has a generator."""
    if len(cores) == 2:
        return [Layout(cores[:1], cores[0], cores[1:])]
    most = (len(cores) - 1) // 2
    counts = sorted({count for count in (1, 2, 4, 8) if count < most} | {most})
    return [Layout(cores[:count], cores[count], cores[count + 1 :][: 2 * count]) for count in counts]


def search(start: float, try_rate) -> list[dict]:
    """Doubles or halves the rate until one is sustained and one is not, then bisects. Returns all steps."""
    steps, good, bad, rate = [], None, None, start
    for _ in range(STEPS):
        steps.append(try_rate(rate))
        good, bad = (rate, bad) if steps[-1]["is_sustained"] else (good, rate)
        rate = (good * bad) ** 0.5 if good and bad else good * 2 if good else bad / 2
    return steps


def measure(layout: Layout, broker: str, run: list, data: Path) -> dict:
    """Searches with a new broker per rate. `run` is the start of the generator's command line."""

    def try_rate(rate: float) -> dict:
        with tempfile.TemporaryDirectory(prefix="scaling-", dir=data) as home:
            step = measure_rate(layout, broker, run, Path(home), rate)
        print(f"{len(layout.shards)} shards: {step}", file=sys.stderr)
        return step

    steps = search(START_RATE * len(layout.shards), try_rate)
    best = max((step for step in steps if step["is_sustained"]), key=lambda step: step["offered_per_s"], default=None)
    subscribers = SUBSCRIBERS_PER_GENERATOR * len(layout.generators)
    return layout._asdict() | {"subscribers": subscribers, "steps": steps, "best": best}


def measure_rate(layout: Layout, broker: str, run: list, home: Path, rate: float) -> dict:
    schema = json.dumps({"properties": {name: {"type": kind} for name, kind in COLUMNS.items()}, "required": [*COLUMNS]})
    (home / "streamcast.toml").write_text("".join(f"[[stream]]\nname = 'g{core}_trades'\nschema = '{schema}'\n" for core in layout.generators))
    frames_per_s = rate / len(layout.generators) / SUBSCRIBERS_PER_GENERATOR / BATCH_ROWS
    (home / "step.toml").write_text(SCENARIO.format(subscribers=SUBSCRIBERS_PER_GENERATOR, batch=BATCH_ROWS, rate=frames_per_s))
    shards, writer = ",".join(map(str, layout.shards)), str(layout.writer)
    command = [broker, "--config", home / "streamcast.toml", "--root", home / "root", "--listen", "127.0.0.1:0", "--log", "error"]
    command += ["--cores", shards, "--writer-core", writer, "--background-cores", writer]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            _, is_listening, address = server.stdout.readline().strip().partition("http://")
            if not is_listening:
                sys.exit("the broker did not start")
            generators = [
                subprocess.Popen(
                    [*run, home / "step.toml", "--server-cores", writer, "--generator-cores", str(core), "--out", home / f"out-{core}"],
                    env=os.environ | {"STREAMCAST_PERF_ADDRESS": address, "STREAMCAST_PERF_PREFIX": f"g{core}_"},
                    stderr=subprocess.PIPE,
                    text=True,
                )
                for core in layout.generators
            ]
            logs = [generator.communicate()[1] for generator in generators]
        finally:
            server.kill()
    outcomes = [json.loads(path.read_text())["outcomes"][0] for path in home.glob("out-*/step.json")]
    if len(outcomes) < len(generators):
        print(*logs, file=sys.stderr)
    figures = lambda name: [outcome["figures"].get(name, 0) for outcome in outcomes] or [0]
    delivered, p99_ms = sum(figures("deliveries_per_s")), max(figures("p99_ms"))
    is_complete = all(generator.returncode == 0 for generator in generators)
    return {
        "offered_per_s": rate,
        "delivered_per_s": delivered,
        "p99_ms": p99_ms,
        "generator_busy_pct": max(figures("generator_busy_pct")),
        "is_sustained": is_complete and delivered >= MIN_DELIVERED_FRACTION * rate and p99_ms <= P99_LIMIT_MS,
    }
