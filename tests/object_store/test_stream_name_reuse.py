"""Recreating a stream while remains of a deleted stream of the same name are in the bucket."""

import re

from support import s3
from support.lake_broker import LakeBroker, offsets_of, until
from support.lake_case import SharedBucketMixin, s3_env, s3_head
from support.lake_commands import CommandCase, call, delete, undeclare


class StreamNameReuseTests(SharedBucketMixin, CommandCase):
    async def asyncSetUp(self):
        """Leaves `broker` stopped, with three published rows and no stream configured. `declared` is its original configuration."""
        await super().asyncSetUp()
        self.published = f"s3://tables/{self.bucket_prefix}"
        self.proxy = self.enterContext(s3.FaultProxy(self.store.endpoint))
        self.broker = self.enterContext(LakeBroker(head=s3_head(self.proxy.endpoint), stream=f'published = "{self.published}"', env=s3_env()))
        await self.broker.publish(0, 3)
        self.broker.stop()
        self.declared = self.broker.config.read_text()
        undeclare(self.broker)

    def deleted(self) -> None:
        self.broker.start()
        delete(self.broker, "t")
        self.broker.stop()

    def half_deleted(self) -> None:
        """Records the deletion in the journal while all of the stream's objects remain in the bucket."""
        self.broker.start()
        for method in "PUT", "POST":
            self.proxy.fail("deny", method)
        self.assertEqual(call(self.broker, "DELETE", "/v1/streams/t", None), 202)
        self.broker.kill()
        self.proxy.heal()

    async def assert_can_publish(self) -> None:
        """Asserts that a new stream of the same name can publish to the same location."""
        self.broker.config.write_text(self.declared)
        self.broker.start()
        await self.broker.publish(0, 1)
        self.broker.stop()
        self.assertEqual(offsets_of(f"{self.published}/t/t", self.store.pyiceberg()), [1])

    async def test_create_is_refused_until_old_tables_are_deleted(self):
        broker, schema = self.broker, self.broker.home / "schema.json"
        schema.write_text(re.search("schema = '(.*)'", self.declared)[1])
        self.half_deleted()
        broker.config.write_text(self.declared)
        self.assert_refused(broker, "create", "t", "--schema", schema, reason="[deletion_pending]")
        undeclare(broker)
        broker.start()
        until(lambda: not any((broker.root / ".deleted").iterdir()), "the stream was not deleted")
        broker.stop()
        broker.config.write_text(self.declared)
        self.assert_succeeds(broker, "create", "t", "--schema", schema)
        await self.assert_can_publish()

    async def test_leftover_metadata_object_blocks_the_location(self):
        client, plain = self.store.client(), {"Bucket": "tables", "Key": f"{self.bucket_prefix}/t/t.metadata.json"}
        late = client.get_object(**plain)["Body"].read()
        self.deleted()
        client.put_object(**plain, Body=late)
        self.broker.config.write_text(self.declared)
        self.assert_refused(self.broker, "serve", reason=f"{self.published}/t [published_location_in_use]")
        client.delete_object(**plain)
        await self.assert_can_publish()

    async def test_leftover_metadata_of_unfinished_deletion_blocks_startup(self):
        self.half_deleted()
        for key in self.store.keys("tables", f"{self.bucket_prefix}/"):
            if not key.endswith("/t.metadata.json"):
                self.store.client().delete_object(Bucket="tables", Key=key)
        self.broker.config.write_text(self.declared)
        self.assert_refused(self.broker, "serve", reason="[deletion_pending]")
