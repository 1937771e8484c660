"""Stream metadata writes that reach the bucket out of order."""

import asyncio
import json
import urllib.request

from support.broker import TIMEOUT_S
from support.lake_broker import LakeBroker, until
from support.lake_case import AsyncCase, SharedBucketMixin, s3_env, s3_head


class DelayedMetadataWriteTests(SharedBucketMixin, AsyncCase):
    async def test_delayed_write_does_not_revert_extended_retention(self):
        from support import s3

        store, prefix = self.store, self.bucket_prefix
        with s3.FaultProxy(store.endpoint) as proxy:
            read = lambda key: store.client().get_object(Bucket="tables", Key=f"{prefix}/t/{key}")["Body"].read()
            with LakeBroker(head=s3_head(proxy.endpoint), stream=f'published = "s3://tables/{prefix}"', env=s3_env()) as broker:
                until(lambda: f"{prefix}/t/t.metadata.json" in store.keys("tables", f"{prefix}/"), "the stream metadata was not uploaded")
                names = "t.metadata/version-hint.text", "t.metadata.json"
                for name in names:
                    proxy.fail("postpone", method="PUT", path=f"/{name}$", times=1)
                for max_age_s in 3600, 7200:
                    uri = f"http://127.0.0.1:{broker.port}/v1/streams/t/retention"
                    body = json.dumps({"maxAgeS": max_age_s}).encode()
                    urllib.request.urlopen(urllib.request.Request(uri, body, method="PUT"), timeout=TIMEOUT_S).close()
                before = [read(name) for name in names]
                proxy.heal()
                until(lambda: len(proxy.late) == len(names), "the delayed writes were not delivered")
                self.assertEqual([read(name) for name in names], before)

    async def test_loser_of_concurrent_creation_leaves_metadata_unchanged(self):
        from support import s3

        store, prefix = self.store, self.bucket_prefix
        with s3.FaultProxy(store.endpoint) as proxy:
            served = lambda endpoint: LakeBroker(head=s3_head(endpoint), stream=f'published = "s3://tables/{prefix}"', env=s3_env())
            slower = served(proxy.endpoint)
            self.addCleanup(slower.__exit__, None)
            proxy.fail("hold", method="PUT", path="/t/.ownership", times=1)
            starting = asyncio.get_running_loop().run_in_executor(None, slower.start)
            until(lambda: proxy.struck, "no metadata write was intercepted")
            with served(store.endpoint) as first:
                before = store.keys("tables", f"{prefix}/")
                proxy.heal()
                with self.assertRaisesRegex(AssertionError, r"\[metadata_conflict\]"):
                    await starting
                self.assertEqual(store.keys("tables", f"{prefix}/"), before)
                first.stop()
                first.start()
