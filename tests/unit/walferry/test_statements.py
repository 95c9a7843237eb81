import pytest

from walferry.statements import changes_setting, control_of, inserts_into


@pytest.mark.parametrize(
    ("sql", "control"),
    [
        ("COMMIT;", "commit"),
        ("/* a\ncomment */ -- another\n end", "commit"),
        ("PREPARE  TRANSACTION 'a'", "commit"),
        ("SAVEPOINT a", "savepoint"),
        ("rollback work to savepoint a", "rollback_to"),
        ("ROLLBACK TO a;", "rollback_to"),
        ("ROLLBACK WORK", "rollback"),
        ("ABORT", "rollback"),
        ("RELEASE SAVEPOINT a", None),
        ("PREPARE a AS SELECT 'COMMIT'", None),
    ],
)
def test_control(sql, control):
    assert control_of(sql) == control


@pytest.mark.parametrize(
    ("sql", "does"),
    [
        ("SET LOCAL ROLE acme", True),
        ("/* tenant */ reset all", True),
        ("SELECT 1;\nSET search_path = acme", True),
        ("SELECT pg_catalog.SET_CONFIG ('a.b', $1, true)", True),
        ("UPDATE orders\nSET total = 1", False),
        ("SET CONSTRAINTS ALL DEFERRED", False),
        ("SELECT reset_config(), setting FROM settings", False),
    ],
)
def test_setting(sql, does):
    assert changes_setting(sql) == does


@pytest.mark.parametrize(
    ("sql", "tables"),
    [
        ("insert into OUTBOX(id) VALUES (1)", {"outbox"}),
        ('INSERT /* a */ INTO"my app" . "Out""b.ox" VALUES (1)', {'Out"b.ox'}),
        ("WITH a AS (INSERT INTO a TABLE b) INSERT INTO db.app.c TABLE d", {"a", "c"}),
        ("MERGE INTO outbox USING a ON true", {"outbox"}),
        ("SELECT * INTO archive FROM outbox", set()),
    ],
)
def test_inserts(sql, tables):
    assert inserts_into(sql) == tables
