"""An empty database and a working directory, as a new user has them."""

import json

import pytest
from psycopg.conninfo import make_conninfo

from tests.integration.table.requirements.stage import PASSWORD
from tests.relays.process import cdc, environment


class Project:
    """Runs commands in a directory of its own, with the JSON lines sink."""

    def __init__(self, source):
        self.source = source
        self.sql = source.execute
        self.settings = environment(
            source, CDC_SINK="jsonl", CDC_JSONL__PATH="events.jsonl"
        )

    async def cdc(self, *arguments, code=0, **settings):
        found, out, err = await cdc(*arguments, settings=self.settings | settings)
        assert found == code, out + err
        return out + err

    async def check(self, status, **settings):
        """Return the detail and remedy of each result with this status, by name."""
        code, out, err = await cdc("check", "--json", settings=self.settings | settings)
        assert out, err
        results = json.loads(out)
        assert code == 3 * any(one["status"] == "failure" for one in results)
        found = {}
        for one in results:
            if one["status"] == status:
                text = f"{one['detail']} -> {one['remedy']}\n"
                found[one["name"]] = found.get(one["name"], "") + text
        return found


@pytest.fixture
async def project(source_of, tmp_path, monkeypatch):
    source = await source_of("15", "pgoutput")
    monkeypatch.chdir(tmp_path)
    return Project(source)


@pytest.fixture
async def plain_role(project):
    """Make the project connect as a role without any privileges."""
    role = f"role_{project.source.slot}"
    await project.sql(f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'")
    project.settings["CDC_POSTGRES__DSN"] = make_conninfo(
        project.source.dsn, user=role, password=PASSWORD
    )
    yield role
    await project.sql(f"DROP OWNED BY {role}; DROP ROLE {role}")
