"""Permissions of the files in the data root."""

import os

from support.broker import A, AsyncTestCase, Broker, stream


class FileModes(AsyncTestCase):
    async def test_new_files_are_private_and_an_open_root_is_reported(self):
        self.addCleanup(os.umask, os.umask(0o022))
        async with Broker(stream("r", A), log="warn") as broker:
            await broker.stop()
            files = [broker.root / "journal.db", *broker.root.rglob("*")]
            self.assertEqual([path for path in files if path.stat().st_mode & 0o007], [])
            self.assertEqual(files[0].stat().st_mode & 0o777, 0o640)
            self.assertNotIn("other users", broker.log_path.read_text())
            broker.root.chmod(0o755)
            files[0].chmod(0o644)
            await broker.start()
            self.assertIn("other users", broker.log_path.read_text())
