"""A data root that was found to be an older copy stays one, though it has given out as many offsets as it lacked."""

import shutil
import unittest
from contextlib import suppress

import s3
from served import PATIENCE, Served, offsets_of, until
from test_copies import document
from test_mover import Case, s3_env, s3_head
from test_older import OLDER, backed_up, call, command, put_back


def end(broker: Served) -> None:
    """Whatever it could not publish."""
    broker.process.terminate()
    broker.process.wait(2 * PATIENCE)


class FoundOlder(Case):
    @classmethod
    def setUpClass(cls):
        cls.store = cls.enterClassContext(s3.Server("tables"))

    def published(self) -> tuple:
        """The offsets in the table, and the holes."""
        holes = self.store.client().get_object(Bucket="tables", Key="older/t/t.metadata/holes.json")["Body"].read()
        return offsets_of("s3://tables/older/t/t", self.store.pyiceberg()), holes

    async def test_it_brings_back_no_erased_row_when_it_is_started_again(self):
        with s3.FaultProxy(self.store.endpoint) as proxy:
            with Served(head=s3_head(proxy.endpoint), stream='published = "s3://tables/older"', env=s3_env()) as broker:
                await backed_up(broker)
                broker.start()
                self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": [0, 1, 2]}}), 200)
                broker.stop()
                before = self.published()
                put_back(broker)
                proxy.fail("deny")
                broker.start()
                await broker.publish(3, 10)
                proxy.heal()
                end(broker)
                self.assertIn(OLDER, broker.log())
                told = broker.log().count(OLDER)
                # Only a data root that knows that it may be a copy asks at its start, and is refused.
                with suppress(AssertionError):
                    broker.start()
                end(broker)
                self.assertGreater(broker.log().count(OLDER), told)
                self.assertEqual(self.published(), before)

    async def test_a_restore_in_its_place_ends_that(self):
        with s3.FaultProxy(self.store.endpoint) as proxy:
            with Served(head=s3_head(proxy.endpoint), stream='published = "s3://tables/empty"', env=s3_env()) as broker:
                broker.stop()
                shutil.copytree(broker.root, broker.home / "backup")
                broker.start()
                await broker.publish(0, 3)
                broker.stop()
                put_back(broker)
                proxy.fail("deny")
                broker.start()
                proxy.heal()
                until((broker.root / "t/t.behind").exists, "it is not found out")
                end(broker)
                self.assertEqual(command(broker, "restore", "t", "--published", "s3://tables/empty").returncode, 0)
                broker.start()
                await broker.publish(3, 1)
                broker.stop()
                self.assertEqual(len(offsets_of("s3://tables/empty/t/t", self.store.pyiceberg())), 4)

    async def test_a_copy_stays_one_that_has_taken_a_row_while_its_bucket_was_away(self):
        with s3.FaultProxy(self.store.endpoint) as proxy:
            with Served(head=s3_head(proxy.endpoint), stream='published = "s3://tables/kept"', env=s3_env()) as broker:
                self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 3600}), 200)
                await backed_up(broker)
                self.assertEqual(command(broker, "retain", "t", "--max-age", "none").returncode, 0)
                put_back(broker)
                proxy.fail("deny")
                broker.start()
                await broker.publish(3, 1)
                broker.kill()
                proxy.heal()
                broker.start()
                broker.stop()
                self.assertNotIn("retention", document(broker))


if __name__ == "__main__":
    unittest.main()
