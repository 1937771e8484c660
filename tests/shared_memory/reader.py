"""Prints a stream as the `subscribe` command does, with the Python client. The arguments are a URL, a stream and options as JSON."""

import json
import sys

from streamcast_uring import Client


def main(url: str, stream: str, tables: bool = False, **options) -> None:
    client = Client(url, connect_timeout=60)
    if tables:
        for table in client.subscribe_tables(stream, **options):
            for row in table.to_arrow().to_pylist():
                print(json.dumps([row.pop("litelink_offset"), row.pop("streamcast_ts"), row]), flush=True)
    else:
        for row in client.subscribe(stream, **options):
            print(json.dumps([row.offset, row.timestamp, row.data]), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], **json.loads(sys.argv[3]))
