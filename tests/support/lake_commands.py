"""Runs offline commands and API calls against a `LakeBroker`'s data root, and backs that root up and restores it."""

import json
import os
import re
import shutil
import subprocess
import tempfile
from contextlib import closing, suppress
from pathlib import Path

from support.batch_api_client import Api
from support.broker import TIMEOUT_S
from support.disks import copy_root, roll_back
from support.lake_broker import LakeBroker, until
from support.lake_case import AsyncCase
from support.settings import BINARY

STALE_ROOT_ERROR = "stale data root"


def command(broker: LakeBroker, *args, root=None) -> subprocess.CompletedProcess:
    args = BINARY, *args, "--config", broker.config, "--root", root or broker.root
    return subprocess.run(args, capture_output=True, text=True, env=broker.env, timeout=TIMEOUT_S)


def killed_at(broker: LakeBroker, step: str, *args, root=None) -> None:
    """Runs a command and kills it at the failpoint `step`. A trial run, which is rolled back, finds the failpoint's number."""
    env = broker.env
    with tempfile.TemporaryDirectory() as before:
        copy_root(broker.home, before, dirs_exist_ok=True)
        broker.env = env | {"STREAMCAST_STEPS": "print"}
        number = re.search(rf"step (\d+): {step}", command(broker, *args, root=root).stderr)[1]
        roll_back(Path(before), broker.home)
    broker.env = env | {"STREAMCAST_STEPS": number}
    assert command(broker, *args, root=root).returncode == -9
    broker.env = env


def log_ending_commands(broker: LakeBroker) -> dict[str, tuple]:
    wider = broker.home / "wider.json"
    columns = {"id": {"type": "integer"}} | {name: {"type": ["string", "null"]} for name in ("note", "more")}
    wider.write_text(json.dumps({"type": "object", "required": ["id"], "properties": columns}))
    return {"migrate": ("migrate", "t", "--schema", wider), "retire": ("retire", "t", "--yes")}


async def publish_and_back_up(broker: LakeBroker) -> None:
    await broker.publish(0, 3)
    broker.stop()
    copy_root(broker.root, broker.home / "backup")


def restore_backup(broker: LakeBroker) -> None:
    shutil.rmtree(broker.root)
    (broker.home / "backup").rename(broker.root)


def undeclare(broker: LakeBroker) -> None:
    broker.config.write_text(broker.config.read_text().partition("[[stream]]")[0])


def delete(broker: LakeBroker, stream: str) -> None:
    """Deletes a stream and waits until the deletion is complete."""
    with closing(Api(broker.port)) as api:
        gone = api.call("DELETE", f"/v1/streams/{stream}", None, {}).json["id"]
        until(lambda: api.get(f"/v1/streams/{gone}").json["error"].get("details", {}).get("state") == "deleted", "the stream was not deleted")


def call(broker: LakeBroker, method: str, path: str, body: dict | None) -> int:
    with closing(Api(broker.port)) as api:
        return api.call(method, path, body, {}).status


def wait_until_fenced(broker: LakeBroker) -> None:
    """Waits until the broker reports that it has lost stream `t`, and asserts that it refuses a row."""
    until(lambda: broker.metrics()["streamcast_stream_fenced"], "the broker did not notice that it has lost the stream")
    assert call(broker, "POST", "/v1/streams/t/entries", {"entries": [{"id": 1}]}) == 503


def is_purged(broker: LakeBroker) -> bool:
    with closing(Api(broker.port)) as api:
        return bool(api.get("/v1/streams/t/erasures").json["erasures"][0]["purgedAt"])


class CommandCase(AsyncCase):
    """Base class with assertions on the outcome of offline commands."""

    def assert_succeeds(self, broker: LakeBroker, *args, **options) -> None:
        done = command(broker, *args, **options)
        self.assertEqual(done.returncode, 0, done.stderr)

    def assert_refused(self, broker: LakeBroker, *args, reason: str = STALE_ROOT_ERROR, **options) -> None:
        done = command(broker, *args, **options)
        self.assertTrue(done.returncode != 0 and reason in done.stderr, (args, done))

    async def assert_former_owner_is_fenced(self, former: LakeBroker, published: str, listed, new_owner: LakeBroker, is_recreated: bool) -> None:
        """Has `new_owner` restore and delete the stream while `former` is unreachable, then asserts that `former` does not change the files
        at the table location, which `listed()` returns.
        """
        new_owner.stop()
        shutil.rmtree(new_owner.root)
        undeclare(new_owner)
        with former.unreachable(former.root / "t/t.metadata"):
            self.assert_succeeds(new_owner, "restore", "t", "--published", published, "--take-over", "--yes")
            new_owner.start()
            delete(new_owner, "t")
            new_owner.stop()
            self.assertEqual([Path(name).name for name in listed()], [".ownership"])
            if is_recreated:
                new_owner.config.write_text(new_owner.config.read_text() + "".join(former.config.read_text().partition("[[stream]]")[1:]))
                new_owner.start()
                await new_owner.publish(100, 1)
                new_owner.stop()
            left = listed()
        wait_until_fenced(former)
        former.stop()
        former.start()
        wait_until_fenced(former)
        former.stop()
        self.assert_refused(former, "flush", "t", reason="belongs to")
        self.assertEqual(listed(), left)


def writing_to(pipe: Path):
    """Waits until the FIFO has a reader, then opens it for writing."""
    opened = []

    def is_read() -> bool:
        with suppress(OSError):
            opened.append(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK))
        return bool(opened)

    until(is_read, f"no process opened {pipe} for reading")
    return os.fdopen(opened[0], "w")


SEAL_ONLY = "flush_every_s = 0.2, seal_every_s = 0.05, publish_every_s = 3600"
