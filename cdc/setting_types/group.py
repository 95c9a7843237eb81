"""The base class of every group of settings."""

from collections.abc import Iterable, Iterator
from typing import Annotated, Any, get_args, get_origin

from pydantic import BaseModel, ConfigDict, ValidationInfo, field_validator


class Group(BaseModel):
    """A group of settings; an unknown name in it is an error."""

    model_config = ConfigDict(frozen=True, extra="forbid", hide_input_in_errors=True)

    @field_validator("*", mode="before")
    @classmethod
    def _as_typed(cls, value: Any, field: ValidationInfo) -> Any:
        """Accept choices case-insensitively, and reject booleans as numbers."""
        accepted = list(
            _alternatives(cls.model_fields[field.field_name or ""].annotation)
        )
        if isinstance(value, bool) and (int in accepted or float in accepted):
            raise ValueError("must be a number, not true or false")
        if isinstance(value, str) and bool in accepted:
            return value.strip()
        return matching_choice(
            value, [choice for choice in accepted if isinstance(choice, str)]
        )


def matching_choice(value: Any, choices: Iterable[str]) -> Any:
    """Return the choice that matches a value, ignoring case, or else the value."""
    text = {True: "on", False: "off"}[value] if isinstance(value, bool) else str(value)
    spellings = {choice.lower().replace("-", "_"): choice for choice in choices}
    return spellings.get(text.strip().lower().replace("-", "_"), value)


def _alternatives(annotation: Any) -> Iterator[Any]:
    """Yield the types and literal values that a field accepts."""
    arguments = get_args(annotation)
    if get_origin(annotation) is Annotated:
        arguments = arguments[:1]
    if not arguments:
        yield annotation
    for argument in arguments:
        yield from _alternatives(argument)
