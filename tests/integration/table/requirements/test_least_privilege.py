"""A managed Postgres, and roles with minimal privileges."""

lazy from collections.abc import Awaitable, Callable

import psycopg
import pytest

from cdc.check_result import Status
from cdc.errors import RequirementMissing
from cdc.sources.slot.setup.init import init
from cdc.sources.slot.verification.requirements import still_covered
from walferry_base.postgres import connect
lazy from tests.integration.table.requirements.stage import Stage

type MakeRole = Callable[..., Awaitable[str]]

pytestmark = pytest.mark.postgres


async def test_role_without_replication_is_told_which_privilege_it_lacks(
    role: MakeRole, stage: Stage
) -> None:
    """One line gives the privilege, the statement and the managed services' variant."""
    name = await role()
    stage.act_as(name)

    assert await stage.unmet() == ["postgres.replication"]

    found = await stage.finding("postgres.replication")
    assert name in found.detail
    assert "\n" not in found.detail
    assert "GRANT rds_replication" in found.remedy
    await stage.run(found.remedy.partition(" (managed")[0])
    assert await stage.unmet() == []


async def test_login_and_its_default_role_each_need_replication(
    role: MakeRole, stage: Stage
) -> None:
    """Also while a relay holds the slot, when no trial slot is created."""
    default = await role()
    login = await role(f"IN ROLE {default}")
    await stage.run(f"ALTER ROLE {login} SET role = {default}")
    stage.act_as(login)

    consumer = await stage.stream()
    try:
        for name, status in (login, Status.FAILURE), (default, Status.WARNING):
            found = await stage.finding("postgres.replication")
            assert found.status is status
            assert name in found.remedy
            await stage.run(found.remedy.partition(" (managed")[0])

        assert (await stage.finding("postgres.replication")).status is Status.OK
    finally:
        await consumer.close()


async def test_login_and_replication_suffice(role: MakeRole, stage: Stage) -> None:
    """Neither SELECT on the outbox, ownership nor access to statistics is required."""
    name = await role("REPLICATION")
    stage.act_as(name)

    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        await stage.run("SELECT FROM outbox", stage.dsn)
    assert await stage.unmet() == []
    facts = await stage.facts()
    async with await connect(stage.target) as connection:
        await still_covered(connection, stage.wanted(), facts)


async def test_role_with_replication_and_select_meets_all_requirements(
    role: MakeRole, stage: Stage
) -> None:
    name = await role("REPLICATION")
    await stage.run(f"GRANT SELECT ON outbox TO {name}")
    stage.act_as(name)

    assert await stage.unmet() == []


async def test_table_owner_also_needs_replication(role: MakeRole, stage: Stage) -> None:
    name = await role()
    await stage.run(
        f"ALTER TABLE outbox OWNER TO {name}; ALTER PUBLICATION walferry OWNER TO"
        f" {name}"
    )
    stage.act_as(name)

    assert await stage.unmet() == ["postgres.replication"]


async def test_rds_replication_role_is_verified_with_server(
    role: MakeRole, stage: Stage
) -> None:
    """Membership in rds_replication grants nothing outside RDS.

    Where that role exists, the remedy is the statement that RDS expects.
    """
    name = await role()
    await stage.run(f"CREATE ROLE rds_replication; GRANT rds_replication TO {name}")
    stage.act_as(name)
    try:
        found = await stage.finding("postgres.replication")
        assert found.status is Status.FAILURE
        assert found.remedy.startswith(f'GRANT rds_replication TO "{name}";')

        await stage.run(f"ALTER ROLE {name} REPLICATION")
        assert await stage.unmet() == []
    finally:
        await stage.run("DROP ROLE rds_replication")


async def test_unprivileged_init_prints_statements_for_owner(
    role: MakeRole, bare_stage: Stage
) -> None:
    """Each denied statement is printed, and succeeds when the owner runs it."""
    stage = bare_stage
    name = await role("REPLICATION")
    await stage.run("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    stage.act_as(name)

    with pytest.raises(RequirementMissing, match="may not create table") as no_table:
        await init(stage.target, stage.wanted())
    await stage.run(no_table.value.hint.partition("run: ")[2])

    with pytest.raises(RequirementMissing, match="may not publish") as no_publication:
        await init(stage.target, stage.wanted())
    await stage.run(no_publication.value.hint.partition("run: ")[2])

    assert await init(stage.target, stage.wanted()) == [
        f"slot {stage.source.slot} created (pgoutput)"
    ]
    assert await stage.unmet() == []


async def test_owner_without_replication_is_told_who_can_create_slot(
    role: MakeRole, bare_stage: Stage
) -> None:
    stage = bare_stage
    name = await role()
    await stage.run(
        f"GRANT CREATE ON SCHEMA public TO {name};"
        f"GRANT CREATE ON DATABASE {stage.source.database} TO {name}"
    )
    stage.act_as(name)

    with pytest.raises(RequirementMissing, match="may not create a slot") as refused:
        await init(stage.target, stage.wanted())

    await stage.run(refused.value.hint.partition(" (managed")[0])
    assert await init(stage.target, stage.wanted()) == [
        f"slot {stage.source.slot} created (pgoutput)"
    ]
