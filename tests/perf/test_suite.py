"""The calculations of `perf/suite`, and a shortened run of it. No test depends on how fast the broker is."""

import importlib
import json
import os
import subprocess
import sys

import pytest

from perf.test_load_generator import BROKER_FAULT, GENERATOR, WARNINGS
from support.settings import BINARY, REPOSITORY


@pytest.fixture
def module(monkeypatch):
    monkeypatch.syspath_prepend(REPOSITORY / "perf")
    return importlib.import_module


@pytest.mark.parametrize("cores, shards", [(3, [1]), (8, [1, 2, 3]), (16, [1, 2, 4, 7]), (64, [1, 2, 4, 8, 31])])
def test_every_shard_has_its_own_core_and_a_generator(module, cores, shards):
    layouts = module("suite_scaling").layouts(list(range(cores)))
    assert [len(layout.shards) for layout in layouts] == shards
    for layout in layouts:
        used = [*layout.shards, layout.writer, *layout.generators]
        assert len(set(used)) == len(used) and len(layout.generators) >= len(layout.shards)


@pytest.mark.parametrize("limit", [0.3, 1, 11])
def test_search_ends_close_below_the_limit(module, limit):
    steps = module("suite_scaling").search(1, lambda rate: {"rate": rate, "is_sustained": rate <= limit})
    assert max(step["rate"] for step in steps if step["is_sustained"]) > 0.9 * limit


def test_projection_takes_the_tightest_limit(module):
    report = module("suite_report")
    costs = report.Costs(writer_s=1e-6, shard_s=1e-6, delivery_s=1e-7, delivery_bytes=125)
    assert report.row_rate(costs, 0, 25) == (pytest.approx(1e6), "writer")
    assert report.row_rate(costs, 110, 100) == (pytest.approx(5e5), "shards")
    assert report.row_rate(costs, 1000, 25) == (pytest.approx(25e3), "network")


def test_projection_is_labelled_and_needs_valid_results(module):
    report = module("suite_report")
    outcome = lambda case, **figures: {"case": case, "peer": report.OWN, "figures": figures}
    runs = {
        "publish": {"outcomes": [outcome(report.BATCHES, writer_us_per_row=1, shards_us_per_row=1)]},
        "fanout-durable": {"outcomes": [outcome(report.MAXIMUM, cpu_ns_per_frame=100), outcome(report.STEADY, bytes_per_frame=125)]},
    }
    section = report.projection_section(runs, 25)
    assert "Projection (not measured)" in section and "A relay was not measured" in section
    assert "<td>1000</td><td>25k</td><td>25M</td><td>network</td>" in section
    assert "<td>100k</td><td>25k</td><td>2.5G</td>" in section
    runs["publish"]["outcomes"][0]["problems"] = ["frames were never acknowledged"]
    assert "<table>" not in report.projection_section(runs, 25)


def test_output_of_a_part_becomes_tables_and_text(module):
    output = '| Case | Rows |\n|---|---:|\n| a | 1,000 |\n\n{"latency": {"p50": 1.5}}\n1 < 2\n'
    html = module("suite_report").output_html(output)
    assert "<tr><th>Case</th><th>Rows</th></tr><tr><td>a</td><td>1,000</td></tr>" in html
    assert "<td>latency / p50</td><td>1.5</td>" in html and "<p>1 &lt; 2</p>" in html


@pytest.mark.exclusive
def test_every_interface_moves_all_rows(tmp_path):
    command = [sys.executable, REPOSITORY / "perf/interfaces", BINARY, "--rows", "12000", "--sustained-seconds", "0.2", "--json", tmp_path / "out"]
    subprocess.run(command, check=True)
    results = json.loads((tmp_path / "out").read_text())
    assert {result["case"].partition("-")[0] for result in results} == {"in", "out", "sustained"}
    assert all(result["rows_per_s"] > 0 and result["cpu_ns_per_row"] > 0 for result in results)


@pytest.mark.exclusive
def test_a_part_that_cannot_run_is_named_and_the_next_one_runs(tmp_path):
    if len(os.sched_getaffinity(0)) < 2:
        pytest.skip("needs two cores")
    command = [REPOSITORY / "perf/suite", "--binaries", tmp_path, "--out", tmp_path / "report.html", "--data", tmp_path]
    command += ["--only", "local", "loads", "--time-scale", "0.001"]
    assert subprocess.run(command, env=os.environ | {"STREAMCAST_URING": BINARY}).returncode == WARNINGS
    page = (tmp_path / "report.html").read_text()
    assert "could not run: local.</p>" in page and "Publishing, unique" in page
    (output,) = tmp_path.glob("results-*/parts/loads.txt")
    assert "Publishing, unique" in output.read_text()


@pytest.mark.exclusive
def test_shortened_suite_writes_one_self_contained_report(tmp_path):
    cores = sorted(os.sched_getaffinity(0))[:2]
    if len(cores) < 2:
        pytest.skip("needs two cores")
    command = [REPOSITORY / "perf/suite", "--binaries", GENERATOR.parent, "--out", tmp_path / "report.html", "--data", tmp_path / "data"]
    command += ["--cores", f"{cores[0]},{cores[1]}", "--only", "member-order", "scaling", "--time-scale", "0.1"]
    assert subprocess.run(command, env=os.environ | {"STREAMCAST_URING": BINARY}).returncode in (0, WARNINGS)
    page = (tmp_path / "report.html").read_text()
    assert all(f'<h2 id="{name}">' in page for name in ("scaling", "costs", "projection", "member-order"))
    assert "context switches per row" in page and "src=" not in page and "href=" not in page
    (result,) = tmp_path.glob("results-*/member-order.json")
    assert not BROKER_FAULT.search(result.read_text())
    (point,) = json.loads((result.parent / "scaling/points.json").read_text())
    assert any(step["delivered_per_s"] > 0 for step in point["steps"])
