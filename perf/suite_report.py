"""The sections that `perf/suite` adds to the generator's HTML report: scaling, costs, projections and the output of its other parts."""

import itertools
import json
import statistics
from html import escape
from typing import NamedTuple

from suite_parts import TITLES, Outcome
from suite_scaling import BATCH_ROWS, P99_LIMIT_MS

EMPTY_PAGE = '<!doctype html><html lang="en"><meta charset="utf-8"><title>Benchmark results</title><h1>Benchmark results</h1></html>\n'
OWN = "streamcast-uring"
MAXIMUM, STEADY, BATCHES = "1000 subscribers, maximum", "1000 subscribers, 1,000 rows/s", "batches of 100"
#: On a machine with eight cores, `--cores 0-7` leaves one to the writer and one to the background threads.
SHARDS = 6
GENERATOR_LIMIT_PCT = 95


class Costs(NamedTuple):
    """Measured CPU seconds per published row and per delivery, and the size of a delivery."""

    writer_s: float
    shard_s: float
    delivery_s: float
    delivery_bytes: float


def figure(runs: dict, scenario: str, case: str, name: str, peer: str = OWN) -> float | None:
    """Returns the median over the repeats that reported no problem."""
    outcomes = runs.get(scenario, {}).get("outcomes", [])
    valid = [it["figures"] for it in outcomes if (it["case"], it["peer"]) == (case, peer) and not it.get("problems")]
    values = [figures[name] for figures in valid if name in figures]
    return statistics.median(values) if values else None


def number(value: float | None) -> str:
    if value is None:
        return "–"
    value = float(f"{value:.3g}")
    scale, suffix = next((unit for unit in ((1e9, "G"), (1e6, "M"), (1e4, "k")) if value >= unit[0]), (1, ""))
    return f"{value / (1e3 if suffix == 'k' else scale):g}{suffix}"


def table(head: list[str], rows: list[list]) -> str:
    def line(tag: str, cells: list) -> str:
        return "<tr>" + "".join(f"<{tag}>{escape(cell if isinstance(cell, str) else number(cell))}</{tag}>" for cell in cells) + "</tr>"

    return "<table>" + line("th", head) + "".join(line("td", row) for row in rows) + "</table>"


def scaling_section(points: list[dict]) -> str:
    if not points:
        return ""
    rates = [point["best"]["delivered_per_s"] if point["best"] else 0 for point in points]
    rows, bars = [], ""
    for at, (point, rate) in enumerate(zip(points, rates)):
        failed = [step for step in point["steps"] if not step["is_sustained"]]
        notes = {
            "no rate was sustained": not rate,
            "every rate was sustained": not failed,
            "limited by the generators": bool(failed) and all(step["generator_busy_pct"] > GENERATOR_LIMIT_PCT for step in failed),
            "the writer shares the shard's core": point["writer"] in point["shards"],
        }
        growth = rate / rates[0] if rates[0] else None
        rows.append([len(point["shards"]), len(point["generators"]), point["subscribers"], rate, growth, "; ".join(filter(notes.get, notes))])
        y, width = 24 * at, 460 * rate / (max(rates) or 1)
        bars += f'<text y="{y + 15}">shards: {len(point["shards"])}</text><rect x="90" y="{y + 2}" width="{width:.0f}" height="18" fill="#2f9e62"/>'
        bars += f'<text x="{width + 96:.0f}" y="{y + 15}">{number(rate)}</text>'
    return (
        '<h2 id="scaling">Throughput by number of shard cores (measured)</h2>'
        f"<p>The highest delivery rate with p99 within {P99_LIMIT_MS} ms, for durable rows in batches of {BATCH_ROWS}, over loopback. "
        "The generators need half of the cores, which limits the number of shards.</p>"
        + table(["shards", "generators", "subscribers", "deliveries/s", "× one shard", ""], rows)
        + f'<svg viewBox="0 0 640 {24 * len(points)}" role="img" aria-label="deliveries per second by number of shards">{bars}</svg>'
    )


def cost_section(runs: dict) -> str:
    loads = [
        ("1,000 single rows/s to one subscriber", "single-durable", "one subscriber"),
        ("single rows at the maximum rate, no subscriber", "publish", "single rows, window 64"),
        ("batches of 100 at the maximum rate, no subscriber", "publish", BATCHES),
        ("1,000 single rows/s to 1,000 subscribers", "fanout-durable", STEADY),
    ]
    names = ["writer_us_per_row", "shards_us_per_row", "cpu_us_per_row", "switches_per_row"]
    rows = [[load, *(figure(runs, scenario, case, name) for name in names)] for load, scenario, case in loads]
    head = ["durable load", "writer, µs", "shards, µs", "all threads, µs", "context switches"]
    return '<h2 id="costs">CPU per row (measured)</h2>' + table(head, rows)


def measured_costs(runs: dict) -> Costs | None:
    found = [
        (figure(runs, "publish", BATCHES, "writer_us_per_row"), 1e6),
        (figure(runs, "publish", BATCHES, "shards_us_per_row"), 1e6),
        (figure(runs, "fanout-durable", MAXIMUM, "cpu_ns_per_frame"), 1e9),
        (figure(runs, "fanout-durable", STEADY, "bytes_per_frame"), 1),
    ]
    return Costs(*(value / unit for value, unit in found)) if all(value for value, _ in found) else None


def row_rate(costs: Costs, subscribers: int, network_gbit: float) -> tuple[float, str]:
    """Returns the projected rows per second of one broker, and the resource that limits them."""
    limits = [(1 / costs.writer_s, "writer"), (SHARDS / (costs.shard_s + subscribers * costs.delivery_s), "shards")]
    return min([*limits, (network_gbit * 1e9 / 8 / costs.delivery_bytes / max(subscribers, 1), "network")])


def projection_section(runs: dict, network_gbit: float) -> str:
    heading = '<h2 id="projection">Projection (not measured)</h2>'
    costs = measured_costs(runs)
    if costs is None:
        return heading + "<p>A projection needs valid results of the scenarios publish and fanout-durable.</p>"
    rows = []
    for subscribers in (0, 10, 100, 1_000, 10_000):
        rate, limit = row_rate(costs, subscribers, network_gbit)
        rows.append([subscribers, rate, rate * subscribers, limit, row_rate(costs, subscribers, float("inf"))[0] * subscribers])
    text = (
        f"{heading}<p>These figures are calculated from costs measured on one core. A published row costs the writer "
        f"{number(costs.writer_s * 1e6)} µs and a shard {number(costs.shard_s * 1e6)} µs, in batches of 100. A delivery of "
        f"{number(costs.delivery_bytes)} bytes costs {number(costs.delivery_s * 1e9)} ns at the maximum rate. They are upper bounds: they "
        f"assume that shards scale linearly, that the disk and maintenance keep up, and a {network_gbit:g} Gbit/s network that costs "
        f"as much CPU as loopback.</p><h3>Projection for --cores 0-7 ({SHARDS} shards, the writer and a background core)</h3>"
        + table(["subscribers", "rows/s", "deliveries/s", "limited by", "deliveries/s without the network limit"], rows)
    )
    relay, origin = (figure(runs, "relay", MAXIMUM, "deliveries_per_s", peer) for peer in (f"{OWN}-relay", OWN))
    ratio = relay / origin if relay and origin else 1
    edge_costs, rows = costs._replace(delivery_s=costs.delivery_s / ratio), []
    for name, relays, children in (("10 relays", 10, 10), ("10 relays with 10 more each", 100, 10)):
        rate = min(row_rate(edge_costs, subscribers, network_gbit)[0] for subscribers in (children, 1_000))
        rows.append([f"an origin and {name}", relays * 1_000, rate, rate * relays * 1_000])
    basis = f"A relay delivered {ratio:.2f} times the origin's rate" if relay and origin else "A relay was not measured, and is assumed to match the origin"
    return (
        f"{text}<h3>Projection for a tree of such machines</h3><p>{basis}. Each relay at the edge serves 1,000 subscribers.</p>"
        + table(["tree", "subscribers", "rows/s", "deliveries/s"], rows)
    )


def extend(page: str, runs: dict, scaling: list[dict], missing: list[str], network_gbit: float) -> str:
    """Inserts the sections before the first scenario of `page`. `missing` names the scenarios without any result."""
    sections = f"<p class=\"missed\">Nothing was measured in: {escape(', '.join(missing))}.</p>" if missing else ""
    sections += scaling_section(scaling) + cost_section(runs) + projection_section(runs, network_gbit)
    return prepend(page, sections)


def prepend(page: str, html: str) -> str:
    at = page.index("<h2" if "<h2" in page else "</html>")
    return page[:at] + html + page[at:]


def flatten(value, path: tuple = ()) -> list[list]:
    """Returns the numbers in nested objects, each with the names that lead to it."""
    if isinstance(value, dict):
        return [row for name, member in value.items() for row in flatten(member, (*path, name))]
    return [[" / ".join(path), value]]


def output_html(output: str) -> str:
    """Shows Markdown tables and lines of JSON as tables, and other lines as they are."""
    html = ""
    for start, lines in itertools.groupby(filter(None, output.splitlines()), lambda line: line[0] if line[0] + line[-1] in ("||", "{}") else ""):
        if start == "|":
            head, *rows = ([cell.strip() for cell in line[1:-1].split("|")] for line in lines if not line.startswith("|---"))
            html += table(head, rows)
        elif start == "{":
            html += table(["figure", "value"], [row for line in lines for row in flatten(json.loads(line))])
        else:
            html += "<p>" + "<br>".join(map(escape, lines)) + "</p>"
    return html


def add_parts(page: str, outcomes: list[Outcome]) -> str:
    """Appends a section for each part, and names the failed ones at the top."""
    sections = ""
    for name, command, seconds, output, failure in outcomes:
        sections += f'<h2 id="{name}">{name}: {escape(TITLES[name])}</h2><p><code>{escape(command)}</code> took {seconds:.0f} s.</p>'
        sections += output_html(output) + (f'<pre class="missed">{escape(failure)}</pre>' if failure else "")
    if failed := [outcome.name for outcome in outcomes if outcome.failure]:
        page = prepend(page, f'<p class="missed">These parts failed or could not run: {", ".join(failed)}.</p>')
    return page.replace("</html>", f"{sections}</html>")
