"""The library's command reports its version, as ``cdc`` and ``slots`` do."""

from importlib.metadata import version

import pytest

from walferry.__main__ import main


def test_version_option(capsys):
    with pytest.raises(SystemExit) as raised:
        main(["--version"])

    assert raised.value.code == 0
    assert capsys.readouterr().out.split() == ["walferry", version("walferry")]
