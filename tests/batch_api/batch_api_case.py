"""Base class for tests of the HTTP batch API."""

import time

from support.batch_api_client import Api, until
from support.broker import AsyncTestCase, Broker


class ApiCase(AsyncTestCase):
    """Starts a broker with the class's `streams` for each test and connects `self.api` to it."""

    streams: tuple = ()
    config: dict = {}
    #: Additional streamcast.toml settings, as dotted keys.
    settings: dict = {}

    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = Broker(*self.streams, **self.settings)
        self.broker.config |= self.config
        await self.broker.start()
        self.api = Api(self.broker.port)

    def control(self, name: str, body: dict, *more: str, **fields: str) -> None:
        """Submits a control API operation and waits until it succeeds."""
        target = "/".join((f"/control/v1/streams/{name}", *more))
        headers = {"Content-Type": "application/json", "Idempotency-Key": str(time.monotonic_ns())}
        answer = self.api.call("PUT", target, body, headers | {name.replace("_", "-"): value for name, value in fields.items()})
        self.assertEqual(answer.status, 202, answer.body)
        until(lambda: self.api.get(answer.headers["location"]).json["status"] == "succeeded")

    async def offline(self, *args) -> None:
        """Stops the broker, runs an offline command on its data root and starts it again."""
        self.api.close()
        self.assertEqual(await self.broker.stop(), 0)
        self.broker.tool(*args)
        await self.broker.start()

    async def asyncTearDown(self):
        self.api.close()
        await self.broker.__aexit__()
