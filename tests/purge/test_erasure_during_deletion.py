"""A stream is deleted while an erasure is still scanning its finished logs."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from support.batch_api_client import Api
from support.lake_broker import LakeBroker
from support.lake_commands import CommandCase, call, delete, log_ending_commands, undeclare, writing_to


class ErasureDuringDeletionTests(CommandCase):
    async def test_erasure_on_deleted_stream_does_not_affect_recreated_stream(self):
        # With this cleanup interval, only the erasure's scan reads the finished log.
        with LakeBroker("flush_every_s = 0.2, seal_every_s = 0.05, clean_every_s = 3600") as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.assert_succeeds(broker, *log_ending_commands(broker)["migrate"])
            undeclare(broker)
            broker.start()
            (manifest,) = broker.table().glob("metadata/*-m0.avro")
            content = manifest.read_bytes()
            manifest.unlink()
            os.mkfifo(manifest)
            with ThreadPoolExecutor(1) as pool, closing(Api(broker.port)) as api:
                erased = pool.submit(call, broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 0}})
                with writing_to(manifest) as pipe:
                    delete(broker, "t")
                    self.assertEqual(api.create("t").status, 201)
                    self.assertEqual(api.insert("t", [{"id": 7}, {"id": 8}]).status, 200)
                    await broker.wait_for_end_offset("sealed", 3)
                    pipe.buffer.write(content)
                self.assertEqual(erased.result(), 410)
                self.assertEqual(api.insert("t", [{"id": 9}]).status, 200)
            broker.stop()
            self.assertEqual(broker.published(), [1, 2, 3])
