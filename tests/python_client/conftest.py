"""Makes `streamcast_uring` importable, from its sources and the native module of the checked build."""

from support.python_client import make_importable

make_importable()

from python_client.market import broker, client  # noqa: E402, F401
