"""Finds the dataclasses that tell pydantic to exclude or mask a field.

Only pydantic can dump those as their author meant. Any other dataclass keeps our
formats for times, and the fields of its members' subclasses, which pydantic would drop.

A mask may sit in a type alias, a custom type, a ``TypedDict`` or the class's settings.
All of them end up in pydantic's core schema, so that is searched, not the annotations.
"""

import re
import sys
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from functools import lru_cache
from typing import Any, Final, get_args

# The keys under which a schema holds the schemas of what is dumped with it.
_PARTS: Final = (
    *("schema", "items_schema", "keys_schema", "values_schema", "extras_schema"),
    *("lax_schema", "strict_schema", "json_schema", "python_schema"),
    *("fields", "choices", "steps", "serialization"),
)
_MARK_IN_TEXT: Final = re.compile(r"\bexclude(?:_if)? *=|(?:Plain|Wrap)Serializer\(")


@lru_cache(maxsize=1024)
def hiding_adapter(kind: type) -> Any:
    """Return pydantic's ``TypeAdapter`` for a dataclass, if that hides something."""
    if (pydantic := sys.modules.get("pydantic")) is None:
        return None
    try:
        adapter = pydantic.TypeAdapter(kind)
        adapter.rebuild()
    except Exception as error:  # a standard dataclass may have any annotations
        parts = [part for one in fields(kind) for part in (one.type, one.default)]
        parts += [one for one in vars(kind).values() if not isinstance(one, str)]
        bases = filter(is_dataclass, kind.__bases__)
        if any(map(_is_marked, parts)) or any(map(hiding_adapter, bases)):
            raise ValueError(
                f"{kind.__name__} has a hidden field, but pydantic cannot dump it:"
                f" {error}. Pass a dictionary of only the fields that you need"
            ) from error
        return None
    return adapter if _hides(adapter.core_schema, kind) else None


def _is_marked(part: Any) -> bool:
    """Return whether an annotation, default or method has pydantic hide a value."""
    pydantic = sys.modules["pydantic"]
    if isinstance(part, pydantic.fields.FieldInfo):
        return bool(part.exclude or getattr(part, "exclude_if", None))
    if isinstance(part, str):  # an annotation that cannot be evaluated
        return _MARK_IN_TEXT.search(part) is not None
    if "Serializer" in type(getattr(part, "decorator_info", None)).__name__:
        return True
    masks = pydantic.PlainSerializer, pydantic.WrapSerializer
    return isinstance(part, masks) or any(map(_is_marked, get_args(part)))


def _hides(root: Mapping[str, Any], kind: type) -> bool:
    defined = {one["ref"]: one for one in root.get("definitions", ())}
    waiting: list[Any] = [root]
    while waiting:
        node = waiting.pop()
        if isinstance(node, list | tuple):
            waiting += node
        elif not isinstance(node, dict):
            continue
        elif not isinstance(node.get("type"), str):
            waiting += node.values()  # fields or choices by name
        else:
            dumps_itself = _dumps_itself(node, kind)
            if _is_hidden(node, node["cls"] if dumps_itself else None):
                return True
            if not dumps_itself:
                waiting += [node[key] for key in _PARTS if key in node]
                waiting.append(defined.pop(node.get("schema_ref"), None))
    return False


def _dumps_itself(node: Mapping[str, Any], kind: type) -> bool:
    """Return whether this is a member whose own class knows all that it hides."""
    if node.get("type") not in {"model", "dataclass"} or node["cls"] is kind:
        return False
    # An instance of a generic dataclass does not know its type arguments.
    is_generic = node["type"] == "dataclass" and "generic_origin" in node
    return "__pydantic_serializer__" in vars(node["cls"]) and not is_generic


def _is_hidden(node: Mapping[str, Any], member: Any) -> bool:
    if node.get("serialization_exclude") or node.get("serialization_exclude_if"):
        return True
    if (function := node.get("serialization", {}).get("function")) is None:
        return False
    own = member.__pydantic_decorators__.model_serializers if member else {}
    if any(method.func is function for method in own.values()):
        return False
    # pydantic's own types, such as URLs and sequences, have serializers too.
    module = getattr(getattr(function, "func", function), "__module__", None) or ""
    return module.partition(".")[0] != "pydantic"
