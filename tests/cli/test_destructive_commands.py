"""Destructive commands ask at a terminal and otherwise need `--yes`, and `erase` selects rows in three ways."""

import json

from cli.terminal import on_terminal
from support.broker import A, Broker, http, rows, stream
from support.cli_case import CliTestCase


class DestructiveCommands(CliTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker(stream("r", A, exactly_once=True)))
        self.root = "--root", self.broker.root
        await self.broker.publish("r", rows(0, 10))

    async def entries(self) -> list[dict]:
        return json.loads((await http(self.broker.port, "GET", "/v1/streams/r/entries")).text)["entries"]

    async def ids(self) -> list[int]:
        return [entry["entry"]["id"] for entry in await self.entries()]

    async def test_nothing_changes_without_a_terminal_even_if_stdin_says_yes(self):
        self.assertIn("[not_confirmed]", await self.command("retain", "r", "--max-age", "1ms", *self.root, code=2))
        await self.command("flush", "r", *self.root)
        before = await self.command("show", "r", *self.root)
        commands = [("delete", "r"), ("retire", "r"), ("retain", "r", "--max-age", "1ms"), ("erase", "r", "--offset", 1)]
        commands += [("erase", "r", "--where", '{"id":1}'), ("publishers", "r", "--release", "p"), ("connections", "--close", "0-0-0")]
        for command in commands:
            self.assertIn("[not_confirmed]", await self.command(*command, *self.root, given=b"y\n", code=2), command)
        self.assertEqual((await self.command("show", "r", *self.root), await self.ids()), (before, list(range(10))))
        await self.command("retain", "r", "--max-age", "30d", *self.root)
        await self.broker.stop()
        self.assertIn("[not_confirmed]", await self.command("accept-loss", *self.root, code=2))

    async def test_take_over_needs_yes_only_if_the_owner_has_not_stopped(self):
        tables = (self.broker.home / "tables").as_uri()
        await self.command("create", "t", "--published", tables, *self.root)
        await self.command("publish", "t", *self.root, given=b"{}\n")
        await self.command("flush", "t", *self.root)
        restore = "restore", "t", "--published", tables, "--take-over", "--root", self.broker.home / "new"
        self.assertIn("[not_confirmed]", await self.command(*restore, code=2))
        await self.command("publish", "t", *self.root, given=b"{}\n")
        await self.command("flush", "t", *self.root)
        await self.broker.stop()
        self.assertIn("next offset 3", await self.command(*restore))

    async def test_erase_shows_the_count_and_obeys_the_answer(self):
        erase = "erase", "r", "--where", '{"id":{"gte":7}}', *self.root
        code, shown = on_terminal(*erase, typed=b"n\n")
        self.assertEqual((code, "matches 3 rows of r" in shown, await self.ids()), (2, True, list(range(10))))
        code, shown = on_terminal(*erase, typed=b"y\n")
        self.assertEqual((code, "erased 3 rows of r" in shown, await self.ids()), (0, True, list(range(7))))

    async def test_erase_by_offset_and_id(self):
        self.assertEqual(await self.command("erase", "r", "--offset", "1,3-5,4", "--yes", *self.root), "erased 4 rows of r\n")
        self.assertEqual(await self.command("erase", "r", "--offset", "1-2", "--yes", *self.root), "erased 1 row of r\n")
        chosen = ",".join(entry["id"] for entry in (await self.entries())[:2])
        result = await self.command("erase", "r", "--id", chosen, "--yes", "--json", "--url", f"http://127.0.0.1:{self.broker.port}")
        self.assertEqual((json.loads(result), await self.ids()), ({"name": "r", "erased": 2}, [7, 8, 9]))
        self.assertRegex(self.broker.log_path.read_text(), r"uid:\d+.*/v1/streams/r/erasures")

    async def test_invalid_erasure_changes_nothing(self):
        selections = [(), ("--offset", 0), ("--offset", "5-2"), ("--offset", "1,11"), ("--offset", f"1-{2**63}"), ("--id", "ent_x")]
        selections += [("--where", "{}"), ("--where", '{"no":1}'), ("--where", '{"id":1}', "--offset", 1)]
        for selection in selections:
            await self.command("erase", "r", *selection, "--yes", *self.root, code=2)
        self.assertIn("[stream_not_found]", await self.command("erase", "absent", "--offset", 1, "--yes", *self.root, code=1))
        self.assertEqual(await self.ids(), list(range(10)))
        await self.broker.stop()
        self.assertIn("[erase_needs_broker]", await self.command("erase", "r", "--offset", 1, "--yes", *self.root, code=3))
