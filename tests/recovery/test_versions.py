"""Archives contain data and no SQL, so they are portable between supported PostgreSQL versions."""

from pathlib import Path

import psycopg
import pytest
from inspection import contents

from databases import empty_database
from fleet import enrol
from own_server import own_server
from postseal.database.access import Access
from postseal.database.embedded import FOLDER_VARIABLE, SYSTEM_ROOT
from postseal.recovery.backup import back_up, restore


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
