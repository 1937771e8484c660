"""Permissions of the files in the data root."""

import os

from security.auth_fixtures import AuthTestCase


class FileModes(AuthTestCase):
    async def asyncSetUp(self):
        self.addCleanup(os.umask, os.umask(0o022))
        await super().asyncSetUp()

    async def test_new_files_are_private_and_an_open_root_is_reported(self):
        await self.broker.stop()
        root = self.broker.root
        self.assertEqual([path for path in root.rglob("*") if path.stat().st_mode & 0o007], [])
        self.assertEqual((root / "journal.db").stat().st_mode & 0o777, 0o640)
        self.assertNotIn("other users", self.log())
        root.chmod(0o755)
        (root / "journal.db").chmod(0o644)
        await self.broker.start()
        self.assertIn("other users", self.log())
