"""Archives contain data and no SQL, so they are portable between supported PostgreSQL versions."""

import asyncio
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
from inspection import contents
from moving import Cells

from applications import new_application, new_intent
from databases import empty_database
from fleet import enrol
from outgoing import new_tenant
from own_server import own_server
from postseal.database.access import Access
from postseal.database.postmaster import FOLDER_VARIABLE, SYSTEM_ROOT
from postseal.recovery.backup import back_up, restore
from postseal.recovery.cells import number_cell
from postseal.settings import Settings


@pytest.mark.soak
def test_archive_restores_to_older_and_newer_servers(monkeypatch: pytest.MonkeyPatch, access: Access, tmp_path: Path):
    """A pg_dump of the newer server could not be restored into the older one."""
    with monkeypatch.context() as patch:
        patch.setenv(FOLDER_VARIABLE, str(min(SYSTEM_ROOT.glob("*/bin"))))
        with own_server(new=True) as server:
            with psycopg.connect(server.access.owner) as older, psycopg.connect(access.owner) as newer:
                assert older.info.server_version < newer.info.server_version
            for number, (source, destination) in enumerate([(access, server.access), (server.access, access)]):
                enrol(source)
                archive = tmp_path / str(number)
                back_up(source, archive)
                with empty_database(destination) as target:
                    restore(target, archive, "os:tester")
                    assert contents(target)["devices"] == contents(source)["devices"] != []


@pytest.mark.soak
@pytest.mark.parametrize("way", ["restore", "move"])
def test_a_login_that_only_one_version_quotes_stays_valid(
    monkeypatch: pytest.MonkeyPatch, access: Access, tmp_path: Path, way: str
):
    """Regression: `json` is a keyword only after PostgreSQL 15. A restore voided the login, and a move failed."""
    monkeypatch.setenv(FOLDER_VARIABLE, str(min(SYSTEM_ROOT.glob("*/bin"))))
    with (
        own_server(new=True) as server,
        new_application(access, "json") as newer,
        new_application(server.access, "json") as older,
    ):
        asyncio.run(number_cell(server.access, 1))
        new_tenant(access)
        newer.allow()
        for number, (source, destination) in enumerate([(newer, older), (older, newer)]):
            if way == "restore":
                archive = tmp_path / str(number)
                back_up(source.access, archive)
                with empty_database(destination.access) as target:
                    assert restore(target, archive, "os:ada").missing_logins == []
                    replace(destination, access=target).insert(new_intent())
                if number == 0:
                    new_tenant(server.access)
                    older.allow()
            else:
                asyncio.run(Cells(source.access, destination.access, Settings()).move())
                destination.insert(new_intent())
