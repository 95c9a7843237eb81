from cdc.local.postgres_data import access_rules, configuration


def test_defaults_enable_logical_decoding_and_wal2json() -> None:
    text = configuration({}, has_plugin_allowance=True)
    assert "wal_level = 'logical'\n" in text
    assert "output_plugin_libraries = 'pgoutput, test_decoding, wal2json'\n" in text


def test_plugin_allowlist_is_omitted_where_unsupported() -> None:
    text = configuration({}, has_plugin_allowance=False)
    assert "output_plugin_libraries" not in text


def test_custom_settings_override_defaults_and_are_quoted() -> None:
    text = configuration(
        {"wal_level": "replica", "application_name": r"it's a \ "},
        has_plugin_allowance=False,
    )
    assert "wal_level = 'replica'\n" in text
    assert "logical" not in text
    assert r"application_name = 'it''s a \\ '" in text


def test_custom_hba_rules_precede_trust() -> None:
    lines = access_rules(["host all relay 127.0.0.1/32 scram-sha-256"]).splitlines()
    assert lines[0] == "host all relay 127.0.0.1/32 scram-sha-256"
    assert "host all all 127.0.0.1/32 trust" in lines[1:]
