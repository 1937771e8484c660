"""Checks that a node that says it is ready does commit."""

import asyncio
import http.client
import json
import time
from contextlib import closing

from cluster.clients import PATIENCE_S, PAUSE_S
from support.cluster import TIMEOUT_S, Service
from support.settings import size

#: Longest time without a commit that a healthy node, or one that says it is ready, may cause. Only the full form assumes
#: a machine that is not overloaded.
PROGRESS_LIMIT_S = size("CLUSTER_PROGRESS_LIMIT_S", short=TIMEOUT_S, full=30)
PROBE_STREAM = "probe"


def call(server: Service, method: str, path: str, body=None, headers=None, timeout_s: float = PATIENCE_S) -> tuple[int, str]:
    """The status and body of one request. Status 0 means that there was no answer."""
    try:
        with closing(http.client.HTTPConnection(server.host.address, server.port, timeout=timeout_s)) as connection:
            connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json", **(headers or {})})
            response = connection.getresponse()
            return response.status, response.read().decode()
    except (OSError, http.client.HTTPException):
        return 0, ""


def readiness(node: Service) -> str | None:
    """The `status` that `/readyz` reports, if it answers."""
    status, text = call(node, "GET", "/readyz")
    return json.loads(text)["status"] if status else None


async def check_ready_node_commits(node: Service, headers: dict) -> None:
    """Inserts rows through `node` for as long as it is ready, until cancelled."""
    excused_at, patience_s = time.monotonic(), PATIENCE_S
    while True:
        await asyncio.sleep(2 * PAUSE_S)
        if await asyncio.to_thread(readiness, node) == "ready":
            insert = "POST", f"/v1/streams/{PROBE_STREAM}/entries", {"entries": [{"node": node.name}]}, headers, patience_s
            status, text = await asyncio.to_thread(call, node, *insert)
            if status != 200:
                waited_s, patience_s = time.monotonic() - excused_at, min(2 * patience_s, PROGRESS_LIMIT_S / 4)
                assert waited_s < PROGRESS_LIMIT_S, f"{node.name} has been ready for {waited_s:.0f} s, but an insert gets {status} {text}"
                continue
        excused_at, patience_s = time.monotonic(), PATIENCE_S
