"""Makes `streamcast_uring` importable, and provides a broker with a client in shared memory."""

from support.python_client import make_importable

make_importable()

from shared_memory.fixtures import broker, client  # noqa: E402, F401
