"""Work left by an interrupted or failed lifecycle operation is completed later, even if another operation comes first."""

import json
import re
import signal

from support.broker import A, Broker, eventually, http, row, stream
from support.cli_case import CliTestCase, revise, wait_for_operations
from support.disks import locked, unmounted
from support.stored import execute, properties, query
from support.table_fixtures import schema_file


class UnfinishedOperations(CliTestCase):
    async def put(self, broker: Broker, path: str, revision: int, body: dict) -> None:
        answer = await revise(broker, path, revision, body)
        self.assertEqual(answer.code, 202, answer.text)

    async def test_failed_stop_superseded_by_a_declaration_still_publishes_the_last_rows(self):
        broker = Broker(**{"registry.profiles.local.revision": "1"})
        broker.adapter.settings["registry.profiles.local.published"] = f"file://{broker.home}/tables"
        broker.config["maintenance"] = {"flush_every": 3600}
        async with broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
            await broker.publish("r", row(0))
            await broker.restart()
            with unmounted(broker):
                await broker.publish("r", row(1))
                await self.control(broker, "stop", "r", fails=True)
                view = json.loads((await http(broker.port, "GET", "/control/v1/streams/r")).text)
                await broker.stop()
            broker.adapter.settings["registry.profiles.local.revision"] = "2"
            await broker.start()
            await self.put(broker, "r", view["revision"], view["definition"])
            await wait_for_operations(broker, "r")
            await self.control(broker, "stop", "r")
            self.assertEqual(query(broker.root / "lake.db", "SELECT published_end FROM logs"), [(3,)])

    async def test_retirement_completed_at_startup_marks_the_table_as_retired(self):
        async def stopped(broker: Broker, steps: str) -> None:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
            await broker.publish("r", row(0))
            await self.control(broker, "stop", "r")
            broker.prefix = ["env", f"STREAMCAST_STEPS={steps}"]
            await broker.restart()

        async with Broker(registry={}) as twin, Broker(registry={}) as broker:
            await stopped(twin, "print")
            await self.control(twin, "retire", "r")
            self.assertIn("litelink.retired", properties(twin.root / "r/r/published/r"))
            await stopped(broker, *re.findall(r"step (\d+): journal updated", twin.log_path.read_text()))
            revision = json.loads((await http(broker.port, "GET", "/control/v1/streams/r")).text)["revision"]
            # Hold the stream metadata lock so that the response arrives before the failpoint kills the broker.
            with locked(broker.root / "r/r.metadata"):
                await self.put(broker, "r/desired", revision, {"state": "retired"})
            await eventually(lambda: broker.process.poll() is not None, "the failpoint did not kill the broker")
            broker.prefix = []
            await self.assert_startup_marks_table(broker)
            await self.control(broker, "retire", "r")

    async def test_broker_marks_the_table_after_a_killed_retire_command(self):
        async def retire(broker: Broker, steps: str, code: int) -> str:
            await broker.publish("r", row(0))
            await broker.stop()
            process = await self.begin("retire", "--root", broker.root, "r", "--yes", prefix=["env", f"STREAMCAST_STEPS={steps}"])
            _, stderr = await process.communicate()
            self.assertEqual(process.returncode, code, stderr)
            return stderr.decode()

        async with Broker(stream("r", A)) as twin, Broker(stream("r", A)) as broker:
            [step] = re.findall(r"step (\d+): journal updated", await retire(twin, "print", 0))
            await retire(broker, step, -signal.SIGKILL)
            await self.assert_startup_marks_table(broker)

    async def assert_startup_marks_table(self, broker: Broker) -> None:
        is_marked = lambda: "litelink.retired" in properties(broker.root / "r/r/published/r")  # noqa: E731
        self.assertFalse(is_marked())
        await broker.start()
        await eventually(is_marked, "the mark was not recorded")

    async def test_operation_result_that_startup_could_not_persist_is_persisted_later(self):
        async with Broker(registry={}) as broker:
            (broker.root / "r").write_text("in the way")
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A), fails=True)
            await broker.stop()
            (broker.root / "r").unlink()
            journal = broker.root / "journal.db"
            [(operation,)] = query(journal, "SELECT pending FROM declarations")
            execute(journal, "CREATE TRIGGER refuse BEFORE UPDATE ON operations BEGIN SELECT raise(ABORT, 'refused'); END")
            await broker.start()
            execute(journal, "DROP TRIGGER refuse")
            self.assertIn("cannot store operation progress", broker.log_path.read_text())
            await self.control(broker, "stop", "r")
            await broker.restart()
            answer = await http(broker.port, "GET", f"/control/v1/operations/{operation}")
            self.assertIn('"succeeded"', answer.text)
