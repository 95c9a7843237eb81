"""Runs the relay inside an application. Start at ``relay``."""

from walferry_base.errors import remedy_for_missing
from walferry_base.shadowing import hiding_problem

if _problem := hiding_problem("slots"):
    raise ImportError(_problem, name="slots")

try:
    from cdc.embedded.relay import EmbeddedRelay
except ModuleNotFoundError as exc:
    # The base package, which applications install, omits the relay's dependencies.
    raise ModuleNotFoundError(
        f"the relay needs {exc.name}: {remedy_for_missing(exc, 'relay')}", name=exc.name
    ) from exc

__all__ = ["EmbeddedRelay"]
