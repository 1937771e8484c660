"""Databases for the inbox and outbox tests."""

import pytest

from support.postgres import running_postgres


@pytest.fixture(scope="session")
def postgres():
    with running_postgres() as server:
        yield server


@pytest.fixture(params=["sqlite", "postgres"])
def store(request, tmp_path, monkeypatch):
    """The path or URL of an empty database. It is also in $STORE, for the scenario program."""
    is_sqlite = request.param == "sqlite"
    location = str(tmp_path / "store.db") if is_sqlite else request.getfixturevalue("postgres").create_schema()
    monkeypatch.setenv("STORE", location)
    return location
