"""An erasure that is slow to look through finished logs, and a stream that goes meanwhile."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from api import Api
from served import Served
from test_older import Ended, call, delete, undeclare, ways_to_end
from test_tombstone import writing_to


class Searches(Ended):
    async def test_that_of_a_deleted_stream_takes_no_rows_from_the_next_of_its_name(self):
        # Nothing but the search reads the finished log.
        with Served("flush_every_s = 0.2, seal_every_s = 0.05, clean_every_s = 3600") as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.done(broker, *ways_to_end(broker)["migrate"])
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
                    await broker.comes_to("sealed", 3)
                    pipe.buffer.write(content)
                self.assertEqual(erased.result(), 410)
                self.assertEqual(api.insert("t", [{"id": 9}]).status, 200)
            broker.stop()
            self.assertEqual(broker.published(), [1, 2, 3])
