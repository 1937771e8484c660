"""The settings `time`, `unique` and `unique_window` on every interface."""

import json
import sqlite3
from contextlib import closing

from subscriptions.event_time_case import COLUMNS, EventTimeTestCase, schema
from support.control_api import change, request

ROLES = ("--time", "at", "--unique", "note,id")
STORED = ("at", ["note", "id"], 600_000_000)


class ColumnRoles(EventTimeTestCase):
    def roles(self, name: str, root: str | None = None) -> tuple:
        """Returns the stream's settings, after checking that the journal has the same unique key."""
        shown = json.loads(self.command("show", name, "--json"))
        path = self.broker.home / root if root else self.broker.root
        with closing(sqlite3.connect(f"file:{path}/journal.db?mode=ro", uri=True)) as journal:
            [(copy,)] = journal.execute("SELECT unique_key FROM streams WHERE name = ?", [name])
        expected = {"columns": shown["unique"], "window_us": shown["unique_window_us"]} if shown["unique"] else None
        self.assertEqual(copy and json.loads(copy), expected)
        return shown["time"], shown["unique"], shown["unique_window_us"]

    def test_every_interface_sets_the_roles(self):
        self.serve(head='[registry]\nbroker_id = "b"\n[registry.profiles.local]\nrevision = "1"')
        created = self.api.create("http", schema=schema(), time="at", unique=["note", "id"]).json
        self.assertEqual((created["time"], created["unique"], created["uniqueWindowS"]), ("at", ["note", "id"], 600))
        self.create("cli", *ROLES)
        for name in "altered", "patched", "configured":
            self.create(name)
        self.command("alter", "altered", *ROLES)
        self.assertEqual(self.api.call("PATCH", "/v1/streams/patched", {"time": "at", "unique": ["note", "id"]}).status, 200)
        declaration = {"schema": schema(), "storage_profile": "local", "initialization": "create_if_absent", "time": "at", "unique": ["note", "id"]}
        change(self.broker.port, "PUT", "streams/declared", None, declaration)
        revision = request(self.broker.port, "GET", "streams/declared")["revision"]
        change(self.broker.port, "PUT", "streams/declared/desired", revision, {"state": "serving"})
        names = ["http", "cli", "altered", "patched", "declared"]
        for name in names:
            self.assertEqual(self.roles(name), STORED, name)
            self.insert("a", name=name)
        self.broker.stop()
        self.create("offline", *ROLES)
        with self.broker.config.open("a") as config:
            config.write('\n[[stream]]\nname = "configured"\ntime = "at"\nunique = ["note", "id"]\n')
        self.restart(kill=True)
        for name in [*names, "offline", "configured"]:
            self.assertEqual(self.roles(name), STORED, name)
        for name in "declared", "configured":
            self.assertIn("`time`", self.command("alter", name, "--no-time", code=2))
            self.assertEqual(self.api.call("PATCH", f"/v1/streams/{name}", {"unique": None}).status, 409)

    def test_roles_can_be_changed_and_removed(self):
        self.serve()
        self.create("s", *ROLES, "--unique-window", "90s")
        self.assertIn("unique columns note, id within 90s", self.command("show", "s"))
        self.assertIn("another unique", self.create("s", "--unique", "id", code=2))
        self.command("alter", "s", "--unique", "id")
        self.assertEqual(self.roles("s"), ("at", ["id"], 90_000_000))
        self.api.call("PATCH", "/v1/streams/s", {"uniqueWindowS": 0.5, "time": None})
        self.assertEqual(self.roles("s"), (None, ["id"], 500_000))
        self.command("alter", "s", "--no-unique")
        self.assertEqual(self.roles("s"), (None, [], None))

    def test_unfit_columns_are_refused(self):
        self.serve()
        self.create("s", tags={"type": ["array", "null"], "items": {"type": "string"}})
        self.command("create", "any")
        for name, option, value, reason in [
            ("s", "--time", "id", "neither a timestamp"),
            ("s", "--time", "absent", "not in the schema"),
            ("s", "--unique", "tags", "not a scalar"),
            ("s", "--unique", "id,id", "twice"),
            ("s", "--unique-window", "1m", "needs unique columns"),
            ("any", "--time", "at", "needs a schema"),
            ("any", "--unique", "id", "needs a schema"),
        ]:
            self.assertIn(reason, self.command("alter", name, option, value, code=2))
            self.assertEqual(self.roles(name), (None, [], None))
        self.assertEqual(self.api.create("new", schema=schema(), time="note").code, (400, "invalid_time"))
        self.assertEqual(self.api.create("new", schema=schema(), unique=["id"], uniqueWindowS=0).code, (400, "invalid_unique"))

    def test_roles_survive_migration_backup_and_restore(self):
        self.serve()
        self.create("s", *ROLES)
        self.insert("a", name="s")
        for dropped, reason in ("at", 'time column "at"'), ("note", 'unique column "note"'):
            self.assertIn(reason, self.migrate({name: kind for name, kind in COLUMNS.items() if name != dropped}, code=2, name="s"))
        self.migrate(dict(reversed(COLUMNS.items())), name="s")
        self.command("backup", "backup")
        self.broker.stop()
        self.broker.config.write_text(f'listen = "127.0.0.1:{self.broker.port}"\nroot = "restored"\n')
        self.command("restore", "--backup", "backup")
        self.assertEqual(self.roles("s", "restored"), STORED)
