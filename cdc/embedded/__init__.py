"""Runs the relay inside an application. Start at ``relay``."""

try:
    from cdc.embedded.relay import EmbeddedRelay
except ModuleNotFoundError as exc:
    # The base package, which applications install, omits the relay's dependencies.
    raise ModuleNotFoundError(
        f"the relay needs {exc.name}: pip install 'walferry[relay]'", name=exc.name
    ) from exc

__all__ = ["EmbeddedRelay"]
