"""Drives the control API for tests: declares, serves, stops, retires and migrates streams, and waits for each operation."""

import argparse
import http.client
import json
import time
import uuid
from contextlib import closing
from pathlib import Path

from support.broker import TIMEOUT_S

STATES = {"serve": "serving", "stop": "stopped", "retire": "retired"}

PARSER = argparse.ArgumentParser()
PARSER.add_argument("verb", choices=["create", "migrate", "show", *STATES])
PARSER.add_argument("name")
PARSER.add_argument("--schema", type=lambda path: json.loads(Path(path).read_text()))
PARSER.add_argument("--sort-by", type=lambda columns: [column for column in columns.split(",") if column])
PARSER.add_argument("--profile", default="local")
PARSER.add_argument("--max-replay")
for flag in "--exactly-once", "--replay-published", "--open-existing", "--stopped", "--no-wait":
    PARSER.add_argument(flag, action="store_true")


class ControlFailed(Exception):
    """A request was rejected, or its operation failed."""


def request(port: int, method: str, path: str, body: dict | None = None, headers: dict | None = None) -> dict:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
        connection.request(method, f"/control/v1/{path}", body and json.dumps(body), headers or {})
        response = connection.getresponse()
        text = response.read().decode()
    if response.status not in (200, 202):
        raise ControlFailed(f"{response.status} {text}")
    return json.loads(text)


def change(port: int, method: str, path: str, revision: int | None, body: dict, wait: bool = True) -> None:
    condition = {"If-None-Match": "*"} if revision is None else {"If-Match": f'"{revision}"'}
    headers = condition | {"Idempotency-Key": uuid.uuid4().hex, "Content-Type": "application/json"}
    operation = request(port, method, path, body, headers)["operation_id"]
    deadline = time.monotonic() + 2 * TIMEOUT_S
    while wait and (status := request(port, "GET", f"operations/{operation}")["status"]) != "succeeded":
        if status == "failed":
            raise ControlFailed(f"operation {operation} failed")
        assert time.monotonic() < deadline, f"operation {operation} is still {status}"
        time.sleep(0.02)


def control(port: int, *words) -> dict:
    """Runs `VERB NAME [OPTION...]`, as `PARSER` defines them, and returns the stream's view afterwards. Raises `ControlFailed`."""
    args = PARSER.parse_args(map(str, words))
    path = f"streams/{args.name}"
    if args.verb == "create":
        declaration = {
            "schema": args.schema, "storage_profile": args.profile, "sort_by": args.sort_by or [], "exactly_once": args.exactly_once,
            "replay_published": args.replay_published, "initialization": "open_existing" if args.open_existing else "create_if_absent",
        }
        if args.max_replay:
            declaration["max_replay"] = None if args.max_replay == "unbounded" else int(args.max_replay)
        change(port, "PUT", path, None, declaration)
    view = request(port, "GET", path)
    if args.verb == "migrate":
        sort_by = view["definition"]["sort_by"] if args.sort_by is None else args.sort_by
        change(port, "POST", f"{path}/migrations", view["revision"], {"stream_id": view["stream_id"], "schema": args.schema, "sort_by": sort_by})
    elif args.verb != "show" and not args.stopped:
        change(port, "PUT", f"{path}/desired", view["revision"], {"state": STATES.get(args.verb, "serving")}, wait=not args.no_wait)
    return view if args.no_wait else request(port, "GET", path)


def try_control(port: int, *words) -> bool:
    """Like `control`, but returns whether it succeeded."""
    try:
        return bool(control(port, *words))
    except ControlFailed:
        return False
