"""Settings as people save and type them are read like clean ones, or explained."""

import pytest
from pydantic import SecretStr

from cdc.errors import SettingsError
from cdc.settings import Settings, load_settings
from cdc.settings.loading import read_raw_settings
from cdc.settings.redacted import effective, secrets_of
from tests.unit.cdc.settings.test_settings import folder  # noqa: F401 - autouse
from walferry_base.postgres.target import parse

FILES = {
    "cdc.toml": 'name = "café"\n[log]\nlevel = "debug"\n',
    ".env": "CDC_NAME=café\nCDC_LOG__LEVEL='debug'\n",
}


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_bom_and_line_endings_do_not_matter(tmp_path, name, encoding, newline):
    (tmp_path / name).write_text(FILES[name], encoding, newline=newline)

    assert load_settings() == Settings(name="café", log={"level": "debug"})


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-32", "cp1252"])
def test_another_encoding_is_refused_until_it_is_saved_as_utf_8(
    tmp_path, name, encoding
):
    (tmp_path / name).write_text(FILES[name], encoding)
    with pytest.raises(SettingsError, match=name) as raised:
        load_settings()

    (tmp_path / name).write_text(FILES[name], "utf-8")

    assert "save it as UTF-8" in raised.value.hint
    assert load_settings().name == "café"


@pytest.mark.parametrize(
    ("toml", "name", "value"),
    [
        ('[LOG]\nLevel = "DEBUG"', "LOG__LEVEL", "debug"),
        ('CDC_SINK = "RabbitMQ"', "SINK", "rabbitmq"),
        ('sink = "a:b"\noutbox.topic = "a:{type}"', "OUTBOX__TOPIC", "a:{type}"),
        ('sink = "My:Sink"', "SINK", "My:Sink"),
        (
            'kafka.sasl.mechanism = "scram-sha-256"',
            "KAFKA__SASL__MECHANISM",
            "SCRAM-SHA-256",
        ),
        (
            'kafka.bootstrap-servers = ["a:1", "b:2"]',
            "KAFKA__BOOTSTRAP_SERVERS",
            "a:1,b:2",
        ),
        ('outbox.tables = ["a.B", "a.c"]', "OUTBOX__TABLES", "a.B,a.c"),
        ("""outbox.columns.key = '["a", "b"]'""", "OUTBOX__COLUMNS__KEY", "a,b"),
        ('[Record.Headers]\neventType = "X"', "RECORD__HEADERS", {"eventType": "X"}),
        ("alarms.no_wal_limit = false", "ALARMS__NO_WAL_LIMIT", "off"),
        ('retention.keep_s = "3m"', "RETENTION__KEEP_S", 180),
    ],
)
def test_alternative_toml_spellings_are_normalized(tmp_path, toml, name, value):
    (tmp_path / "cdc.toml").write_text(toml)

    assert effective(load_settings())[f"CDC_{name}"] == value


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        (".env", b"A=1\n" + "CDC_SINK=jsonl\n".encode("utf-16-le"), "line 2 is UTF"),
        (".env", "A=1\n".encode("utf-16") + b"CDC_SINK=jsonl\r\n", "UTF-8"),
        (".env", b"A=1\n" + "CDC_SINK=jsonl\n".encode("utf-8-sig"), "line 2 has the"),
        (".env", b"CDC_NAME=shop\x1a", "Ctrl-Z"),
        (".env", b"A=1\n\n\nCDC_NAME='shop\n", "line 4"),
        (".env", b"A=${NO_SUCH}\nCDC_NAME=x${A}", "${NO_SUCH} is not set"),
        (".env", b"CDC_POSTGRES__DSN=${NO_SUCH_URL}", "NO_SUCH_URL} is not set"),
        (".env", b"CDC_POSTGRES_PORT=6543", "no such setting"),
        (".env", b"CDC_RETENTION__KEEP_S=3M", "months or minutes"),
        ("cdc.toml", b"retention.keep_s = true", "not true or false"),
        ("cdc.toml", b"grace_s = true", "not true or false"),
        ("cdc.toml", b"kafka.topic_replication = false", "not true or false"),
        ("cdc.toml", b"slot = 'x'", "the group of CDC_SLOT__NAME"),
        ("cdc.toml", b"name = 'a'\nNAME = 'b'", "CDC_NAME twice"),
        ("cdc.toml", "name = \u201ca\u201d".encode(), "typographic"),
    ],
)
def test_ambiguous_input_is_rejected_with_its_cause(tmp_path, name, content, cause):
    (tmp_path / name).write_bytes(content)

    with pytest.raises(SettingsError) as raised:
        load_settings()

    assert cause in f"{raised.value} {raised.value.hint}"


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        (".env", "DATABASE_URL=postgres://a:s3cr3t@h/d", "DATABASE_URL is set"),
        ("cdc.toml", "kafka.sasl.password = 's3cr3t${A}'", "taken literally"),
    ],
)
def test_probable_mistakes_are_warned_about(
    tmp_path, monkeypatch, name, content, cause
):
    monkeypatch.delenv("DATABASE_URL", raising=False)
    (tmp_path / name).write_text(content)

    (warning,) = read_raw_settings().warnings

    assert cause in warning
    assert "s3cr3t" not in warning


def test_unset_variable_is_harmless_with_a_default_or_an_override(
    tmp_path, monkeypatch
):
    (tmp_path / ".env").write_text("CDC_NAME=${NO_SUCH}\nCDC_HTTP__LISTEN=${NO_SUCH:-}")
    monkeypatch.setenv("CDC_NAME", "shop")

    assert load_settings() == Settings(name="shop")


def test_virtual_environment_named_env_is_ignored(tmp_path):
    (tmp_path / ".env" / "bin").mkdir(parents=True)

    assert load_settings() == Settings()


@pytest.mark.parametrize(
    ("name", "like"), [("prod.toml", "cdc.toml"), ("prod.env", ".env")]
)
def test_config_file_replaces_the_default_and_must_exist(
    tmp_path, monkeypatch, name, like
):
    (tmp_path / like).write_text("CDC_GRACE_S=1")
    monkeypatch.setenv("CDC_CONFIG", name)
    with pytest.raises(SettingsError, match="does not exist"):
        load_settings()

    (tmp_path / name).write_text(FILES[like], "utf-8")

    assert load_settings() == Settings(name="café", log={"level": "debug"})


@pytest.mark.parametrize(
    "url",
    [
        "postgresql+psycopg://a:s3%20cr3t@h/d?sslmode=verify-full",
        "postgresql+asyncpg://a:s3%20cr3t@h/d?ssl=verify-full",
        " POSTGRES://a:s3%20cr3t@h/d?sslmode=verify-full\n",
        "jdbc:postgresql://h/d?user=a&password=s3+cr3t&ssl=true&currentSchema=x",
    ],
)
def test_urls_of_other_drivers_are_read_and_masked(url):
    settings = Settings(postgres={"dsn": url})
    clean = SecretStr("host=h dbname=d user=a password='s3 cr3t' sslmode=verify-full")

    assert parse(settings.postgres.dsn) == parse(clean)
    assert "s3 cr3t" in secrets_of(settings)
    assert "cr3t" not in str(effective(settings))


def test_any_secret_field_is_masked_in_the_log():
    class WithToken(Settings):
        token: SecretStr

    assert "s3cr3t" in secrets_of(WithToken(token=SecretStr("s3cr3t")))
