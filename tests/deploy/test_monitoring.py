"""The Prometheus alert rules and the Grafana dashboard."""

import json
import re

import yaml

from deploy.tools import DEPLOY, run
from support.settings import REPOSITORY

MONITORING = DEPLOY / "monitoring"
RULES = {rule["alert"]: rule for rule in yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"][0]["rules"]}
PANELS = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
QUERIES = [target["expr"] for panel in PANELS for target in panel["targets"]]

#: For each alert, its input series with a healthy and a faulty value. "A+B" starts at A and grows by B per minute.
SCENARIOS = {
    "Down": {'up{job="streamcast"}': ("1+0", "0+0")},
    "RefusingForSpace": {"streamcast_stream_refused_for_space": ("0+0", "1+0")},
    "CommitsFailing": {"streamcast_failed_commits_total": ("3+0", "3+1")},
    "CommitsStalled": {"streamcast_queued_bytes": ("9+0", "9+0"), "streamcast_commits_total": ("5+1", "5+0")},
    "StreamOutOfService": {"streamcast_failed_streams": ("0+0", "2+0")},
    "ViewFailed": {"streamcast_view_failed": ("0+0", "1+0")},
    "TableFailing": {"streamcast_stream_table_failing": ("0+0", "1+0")},
    "TableBehind": {"streamcast_stream_unpublished_seconds": ("60+0", "60+60")},
    "SlowSubscribersDropped": {'streamcast_connections_closed_total{cause="too_slow"}': ("1+0", "1+1")},
    "ShardSaturated": {'streamcast_thread_running_seconds_total{thread="shard-0"}': ("0+30", "0+59")},
    "ConnectionsNearLimit": {
        'streamcast_connections{shard="0"}': ("40+0", "40+0"),
        'streamcast_connections{shard="1"}': ("40+0", "40+0"),
        "streamcast_http_connections": ("5+0", "15+0"),
        "streamcast_max_connections": ("100+0", "100+0"),
    },
    "QuotaExceeded": {'streamcast_quota_exceeded_total{quota="streams"}': ("4+0", "4+1")},
    "MemoryBudgetExhausted": {'streamcast_memory_refusals_total{consumer="feeds"}': ("4+0", "4+1")},
    "ReloadFailed": {"streamcast_reload_unfinished": ("0+0", "1+0")},
    "CertificateExpiring": {
        'streamcast_tls_certificate_expiry_timestamp_seconds{instance="tls"}': ("2592000+0", "86400+0"),
        'streamcast_tls_certificate_expiry_timestamp_seconds{instance="plaintext"}': ("0+0", "0+0"),
    },
    "ClockStepped": {"streamcast_clock_ahead_seconds": ("0+0", "3600+0")},
    "PurgeOverdue": {"streamcast_unpurged_seconds": ("0+60", "7000+60")},
    "RelayLagging": {"streamcast_relay_lag_seconds": ("1+0", "1+60")},
    "ReplicationLagging": {"streamcast_replication_lag_seconds": ("1+0", "1+60")},
}


def test_prometheus_accepts_the_configuration_and_its_rules():
    assert f"{len(RULES)} rules found" in run("promtool", "check", "config", MONITORING / "prometheus.yml")


def test_each_alert_fires_for_its_fault_only(tmp_path):
    assert {f"Streamcast{name}" for name in SCENARIOS} == set(RULES)
    tests = []
    for name, inputs in SCENARIOS.items():
        for is_faulty in False, True:
            expected = [{"labels": f'{{alertname="Streamcast{name}"}}', "value": 1}] if is_faulty else []
            tests.append({
                "interval": "1m",
                "input_series": [{"series": series, "values": f"{values[is_faulty]}x30"} for series, values in inputs.items()],
                "promql_expr_test": [{"expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "30m", "exp_samples": expected}],
            })
    (tmp_path / "tests.yml").write_text(yaml.safe_dump({"rule_files": [str(MONITORING / "alerts.yml")], "tests": tests}))
    run("promtool", "test", "rules", tmp_path / "tests.yml")


def test_dashboard_queries_are_valid_promql(tmp_path):
    rules = [{"record": f"query_{index}", "expr": query.replace("$__rate_interval", "1m")} for index, query in enumerate(QUERIES)]
    (tmp_path / "rules.yml").write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}))
    assert f"{len(QUERIES)} rules found" in run("promtool", "check", "rules", tmp_path / "rules.yml")


def test_rules_and_dashboard_use_only_exported_metrics():
    exported = set(re.findall(r"^- `(\w+)", (REPOSITORY / "docs/reference/metrics.md").read_text(), re.MULTILINE))
    expressions = " ".join([*QUERIES, *(rule["expr"] for rule in RULES.values())])
    used = {name.removesuffix("_bucket") for name in re.findall(r"\b(?:streamcast|process)_\w+", expressions)}
    assert used and used - exported == set()
