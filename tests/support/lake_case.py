"""Base classes and S3 settings for tests that use `LakeBroker`."""

import asyncio
import unittest
import zlib


def s3_head(endpoint: str, stop_timeout_s: int = 60) -> str:
    """Returns configuration text for an S3 endpoint. It ends inside the `[s3]` table, so top-level keys must precede it."""
    return f'stop_timeout_s = {stop_timeout_s}\n[s3]\nendpoint = "{endpoint}"\nregion = "us-east-1"\npath_style = true\n'


def s3_env() -> dict:
    from support import s3

    return {"AWS_ACCESS_KEY_ID": s3.ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": s3.SECRET_KEY}


class AsyncCase(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        # Asyncio debug mode is too slow for these tests. Turning it off takes effect at the next loop iteration.
        asyncio.get_running_loop().set_debug(False)
        await asyncio.sleep(0)


class SharedBucketMixin:
    """Mixin that provides the shared S3 server as `store`, and a per-test key prefix in the bucket `tables` as `bucket_prefix`."""

    @classmethod
    def setUpClass(cls):
        from support import s3

        cls.store = s3.shared()

    @property
    def bucket_prefix(self) -> str:
        return f"{self._testMethodName[5:31]}-{zlib.crc32(self.id().encode()):08x}"
