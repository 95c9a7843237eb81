import pytest

from walferry_base.errors import remedy_for_missing


@pytest.mark.parametrize(
    ("name", "helps"), [("_zstd", False), ("compression.zstd", False), ("redis", True)]
)
def test_pip_is_no_remedy_for_a_module_of_python(name, helps):
    remedy = remedy_for_missing(ModuleNotFoundError(name=name), "redis")

    assert ("walferry[redis]" in remedy) == helps
