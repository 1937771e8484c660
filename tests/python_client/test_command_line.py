"""The `subscribe` command with several streams, named cursors, changes of keys and a merged replay."""

import json
import subprocess

from python_client.market import tick
from support.settings import BINARY


def command(broker, *args):
    return [BINARY, "subscribe", "--url", f"ws://127.0.0.1:{broker.port}", *args]


def run(broker, *args):
    done = subprocess.run(command(broker, *args), capture_output=True, text=True, timeout=60, check=True)
    return [json.loads(line) for line in done.stdout.splitlines()], done.stderr


def test_a_named_cursor_continues_each_stream(client, broker):
    client.publish("trades", map(tick, range(3)))
    client.publish("quotes", map(tick, range(3)))
    args = ["trades", "q*", "--offset", "earliest", "--named-cursor", "archive", "--limit"]
    lines = run(broker, *args, "2")[0] + run(broker, *args, "4")[0]
    assert sorted(line[:2] for line in lines) == [[name, offset] for name in ("quotes", "trades") for offset in (1, 2, 3)]


def test_a_merged_replay_continues_after_its_reported_position(client, broker):
    client.publish("trades", [tick(3), tick(1)])
    client.publish("quotes", [tick(2), tick(4)])
    first, report = run(broker, "trades", "quotes", "--merged", "--limit", "2")
    rest, _ = run(broker, "trades", "quotes", "--merged", report.split()[-1])
    assert [(line[0], line[3]["size"]) for line in first + rest] == [("trades", 1), ("quotes", 2), ("trades", 3), ("quotes", 4)]


def test_keys_change_from_stdin(client, broker):
    args = command(broker, "trades", "--where", '{"symbol":["A"]}', "--changes", "--notices", "--limit", "1")
    with subprocess.Popen(args, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        lines = map(json.loads, process.stdout)
        print('{"add":{"symbol":["B"]}}', file=process.stdin, flush=True)
        assert next(line for line in lines if line["control"] == "changed") == {"control": "changed", "stream": "trades", "offset": 1}
        client.publish("trades", [tick(1, "C"), tick(2, "B")])
        assert [line[0] for line in lines if isinstance(line, list)] == [2]
