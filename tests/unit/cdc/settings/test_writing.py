"""Adding settings to a file preserves its existing content."""

import pytest

from cdc.errors import SettingsError
from cdc.settings.loading import DSN, read_raw_settings
from cdc.settings.writing import add_to_file, additions
from tests.unit.cdc.settings.test_settings import folder  # noqa: F401 - autouse

NEW = {
    "CDC_OUTBOX__TABLES": 'app."Out\\box"',
    "CDC_OUTBOX__COLUMNS__KEY": "",
    "CDC_RECORD__HEADERS": {"event.Type": "{type}"},
    "CDC_SNAPSHOT": "outbox",
}


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[OUTBOX]\nTopic = 'a' # ours",
        "[outbox.columns]\nid = 'a'\n[log]\nlevel = 'info'\n[outbox]\ntopic = 'a'\n",
        "outbox = {topic = 'a'}\nsink = 'jsonl'\n",
        "outbox.topic = 'a'\nsink = 'jsonl'\n",
    ],
)
def test_settings_are_added_to_a_config_file_of_any_layout(tmp_path, text):
    file = tmp_path / "cdc.toml"
    file.write_text(text, "utf-8-sig")
    file.chmod(0o600)
    before = read_raw_settings().values

    add_to_file(file, NEW)

    assert read_raw_settings().values == before | NEW
    assert file.stat().st_mode & 0o777 == 0o600
    assert list(tmp_path.iterdir()) == [file]
    assert additions(NEW, read_raw_settings()) == {}


def test_secrets_are_left_out():
    secrets = {DSN: "host=db password=x", "CDC_KAFKA__SASL__PASSWORD": "x"}

    assert additions(secrets, read_raw_settings()) == {}
    assert additions({DSN: "host=db"}, read_raw_settings()) == {DSN: "host=db"}


def test_conflict_in_the_file_is_reported_even_if_the_environment_overrides_it(
    tmp_path, monkeypatch
):
    (tmp_path / "cdc.toml").write_text("snapshot = 'never'")
    monkeypatch.setenv("CDC_SNAPSHOT", "outbox")

    with pytest.raises(SettingsError, match=r"CDC_SNAPSHOT \(cdc.toml\)"):
        additions(NEW, read_raw_settings())
