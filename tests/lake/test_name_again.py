"""What a deleted stream may leave in the way of the next one of its name."""

import re

import s3
from served import Served, offsets_of, until
from test_mover import WithBucket, s3_env, s3_head
from test_older import Ended, call, delete, undeclare


class NameAgain(WithBucket, Ended):
    async def asyncSetUp(self):
        """`broker` has published three rows, and is stopped. Its configuration was `declared`, and has no stream now."""
        await super().asyncSetUp()
        self.published = f"s3://tables/{self.place}"
        self.proxy = self.enterContext(s3.FaultProxy(self.store.endpoint))
        self.broker = self.enterContext(Served(head=s3_head(self.proxy.endpoint), stream=f'published = "{self.published}"', env=s3_env()))
        await self.broker.publish(0, 3)
        self.broker.stop()
        self.declared = self.broker.config.read_text()
        undeclare(self.broker)

    def deleted(self) -> None:
        self.broker.start()
        delete(self.broker, "t")
        self.broker.stop()

    def half_deleted(self) -> None:
        """The journal has the deletion, and the bucket all of the stream."""
        self.broker.start()
        for method in "PUT", "POST":
            self.proxy.fail("deny", method)
        self.assertEqual(call(self.broker, "DELETE", "/v1/streams/t", None), 202)
        self.broker.kill()
        self.proxy.heal()

    async def goes_on(self) -> None:
        """The next stream has the place."""
        self.broker.config.write_text(self.declared)
        self.broker.start()
        await self.broker.publish(0, 1)
        self.broker.stop()
        self.assertEqual(offsets_of(f"{self.published}/t/t", self.store.pyiceberg()), [1])

    async def test_create_waits_for_the_tables_to_be_gone(self):
        broker, schema = self.broker, self.broker.home / "schema.json"
        schema.write_text(re.search("schema = '(.*)'", self.declared)[1])
        self.half_deleted()
        broker.config.write_text(self.declared)
        self.refused(broker, "create", "t", "--schema", schema, why="start it once without")
        undeclare(broker)
        broker.start()
        until(lambda: not any((broker.root / ".deleted").iterdir()), "it is not deleted")
        broker.stop()
        broker.config.write_text(self.declared)
        self.done(broker, "create", "t", "--schema", schema)
        await self.goes_on()

    async def test_a_plain_copy_that_came_late_is_named(self):
        client, plain = self.store.client(), {"Bucket": "tables", "Key": f"{self.place}/t/t.metadata.json"}
        late = client.get_object(**plain)["Body"].read()
        self.deleted()
        client.put_object(**plain, Body=late)
        self.broker.config.write_text(self.declared)
        self.refused(self.broker, "serve", why=f"delete {self.published}/t/t.metadata.json")
        client.delete_object(**plain)
        await self.goes_on()

    async def test_a_plain_copy_is_left_to_a_deletion_that_is_not_through(self):
        self.half_deleted()
        for key in self.store.keys("tables", f"{self.place}/"):
            if not key.endswith("/t.metadata.json"):
                self.store.client().delete_object(Bucket="tables", Key=key)
        self.broker.config.write_text(self.declared)
        self.refused(self.broker, "serve", why="start it once without")

    async def test_the_table_that_a_restore_has_only_made_goes_with_the_stream(self):
        broker = self.broker
        self.done(broker, "retire", "t")
        # The version that would name its owner.
        self.proxy.fail("deny", "PUT", "/t-v2/metadata/00001-")
        self.refused(broker, "restore", "t", "--revive", "--published", self.published, root=broker.home / "new", why="t-v2")
        self.proxy.heal()
        self.assertIn(f"{self.place}/t/t-v2/metadata/version-hint.text", self.store.keys("tables", self.place))
        self.deleted()
        self.assertEqual(self.store.keys("tables", self.place), [])
