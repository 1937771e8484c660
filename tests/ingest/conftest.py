import pytest

from ingest.loader import Loader
from support.lake_broker import LakeBroker


@pytest.fixture
def offline(tmp_path):
    return Loader(tmp_path, tmp_path / "data")


@pytest.fixture(params=["offline", "online"])
def loader(request, offline):
    """Runs a test once on a stopped data root and once against a broker."""
    if request.param == "offline":
        yield offline
        return
    with LakeBroker() as broker:
        yield Loader(offline.home, broker.root)
