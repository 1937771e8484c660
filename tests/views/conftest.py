import pytest

from views.view_api import ViewBroker


@pytest.fixture
def broker():
    with ViewBroker() as broker:
        yield broker
