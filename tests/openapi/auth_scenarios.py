"""Scenarios for the authentication and authorization errors that any operation can return."""

import asyncio

from openapi.batch_scenarios import VIEW
from openapi.recording_broker import ONE_ROW, RecordingBroker, declaration
from support.batch_api_client import in_thread

FILLED = {"name": "a", "stream": "t", "id": "0" * 32}
BODY = {"name": "a", "entries": [ONE_ROW], "where": {"id": 1}, "validator": None}

#: The operation that reports the caller's own grants. It is open to everyone.
ACCESS = ("GET", "/v1/access")

#: Capacity of the password check queue, plus its worker threads.
WAITING = 512 + 2


def requests(broker: RecordingBroker):
    """Yields one request per documented operation."""
    for method, path in broker.ledger.operations():
        yield method, path.format(**FILLED), None if method in ("GET", "DELETE") else {}


async def unauthorized_callers() -> None:
    async with RecordingBroker() as broker:
        for request in requests(broker):
            if request[:2] == ACCESS:
                # Anonymous and unprivileged callers can both see their own, empty, grants.
                shown = await broker.wants(200, None, *request, user=None)
                assert (shown.json["principal"], shown.json["grants"]) == (None, {})
                shown = await broker.wants(200, None, *request, user="nobody")
                assert (shown.json["principal"], shown.json["grants"]) == ("nobody", {})
                wrong = {"headers": {"Authorization": "Bearer wrong"}}
            else:
                wrong = {"user": None}
            answer = await broker.wants(401, "authentication_required", *request, **wrong)
            assert answer.headers["www-authenticate"] == 'Basic realm="streamcast", charset="UTF-8"'
            await broker.wants(403, "forbidden", *request, headers={"Origin": "https://elsewhere.example"})
            if request[:2] not in (("GET", "/v1/streams"), ACCESS):
                # The stream list is exempt: it is empty for an unprivileged caller.
                method, target, body = request
                await broker.wants(403, "forbidden", method, target, BODY if body is not None else None, user="nobody")
        assert (await broker.ask("GET", "/v1/streams", user="nobody")).json["streams"] == []


async def rate_limited_callers() -> None:
    async with RecordingBroker(failures=3) as broker:
        for n in range(3):
            await broker.wants(401, "authentication_required", "GET", "/v1/streams", headers={"Authorization": f"Bearer wrong-{n}"})
        for request in requests(broker):
            await broker.wants(429, "too_many_failures", *request)


async def callers_at_their_quota() -> None:
    async with RecordingBroker(**{f"quotas.{quota}": 1 for quota in ("streams", "waiting_readers", "idempotency_keys_per_hour")}) as broker:
        await broker.declare("a")
        await in_thread(broker.tool, "create", "v", "--as", VIEW["view"]["sql"])
        await broker.wants(429, "quota_exceeded", "PUT", "/control/v1/streams/b", declaration(), headers={"If-None-Match": "*"})
        await broker.wants(429, "quota_exceeded", "POST", "/v1/streams", {"name": "b"})
        for key, answer in ("a", (200, None)), ("b", (200, None)), ("c", (429, "quota_exceeded")):
            await broker.wants(*answer, "POST", "/v1/streams/t/entries", {"entries": [ONE_ROW], "idempotencyKey": key})
        polls = [asyncio.create_task(broker.ask("GET", "/v1/streams/t/entries?after=head&wait=30")) for _ in range(2)]
        (refused,), (waiting,) = await asyncio.wait(polls, return_when=asyncio.FIRST_COMPLETED)
        assert refused.result().code == "quota_exceeded"
        await broker.wants(429, "quota_exceeded", "GET", "/v1/streams/v/forming")
        waiting.cancel()


async def password_queue_full() -> None:
    """Overflows the password check queue with distinct credentials. Retries, because a slow client may not fill it."""
    async with RecordingBroker() as broker:
        wanted = set(broker.ledger.operations())
        for iteration in range(5):
            full = asyncio.Event()
            storm = [asyncio.create_task(guess(broker, f"{iteration}-{n}", full)) for n in range(WAITING + 200)]
            filling = asyncio.create_task(full.wait())
            await asyncio.wait([filling], timeout=5)
            pending_request = {asyncio.create_task(refused(broker, method, target, body, f"u-{iteration}-{n}")): broker.ledger.operation(method, target)
                     for n, (method, target, body) in enumerate(requests(broker))}
            # Rejections are immediate; a request that was queued waits behind hundreds of password checks.
            answered, _ = await asyncio.wait(pending_request, timeout=5)
            wanted -= {pending_request[ask] for ask in answered if ask.result()}
            for task in [filling, *storm, *pending_request]:
                task.cancel()
            await asyncio.wait([filling, *storm, *pending_request])
            if not wanted:
                return


async def guess(broker: RecordingBroker, user: str, full: asyncio.Event) -> None:
    if await refused(broker, "GET", "/v1/streams", None, user):
        full.set()


async def refused(broker: RecordingBroker, method: str, target: str, body, user: str) -> bool:
    """Returns whether the password check queue was full. Cancelled requests may briefly use up all connection slots."""
    try:
        return (await broker.ask(method, target, body, user=user)).code == "broker_unavailable"
    except (OSError, EOFError):
        return False
