"""What a class tells pydantic to exclude or mask never reaches an event."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from typing import Annotated, Any, NamedTuple, TypedDict

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import (
    AnyUrl,
    BaseModel,
    Field,
    PlainSerializer,
    PlainValidator,
    TypeAdapter,
    WrapSerializer,
    field_serializer,
    model_serializer,
)
from pydantic_core import core_schema

from walferry import UsageError
from walferry.event import json_text

SECRET = "4111111111111111"  # noqa: S105
AT = datetime(2026, 1, 1, tzinfo=UTC)


def mask(_value):
    return "****"


type Masked = Annotated[str, PlainSerializer(mask)]


class CardNumber(str):
    __slots__ = ()

    @classmethod
    def __get_pydantic_core_schema__(cls, _source, _handler):
        masked = core_schema.plain_serializer_function_ser_schema(mask)
        return core_schema.str_schema(serialization=masked)


class Keyed(TypedDict):
    type: Annotated[str, Field(exclude=True)]


class Paired(NamedTuple):
    number: Masked


@pydantic.dataclasses.dataclass
class Box[T]:
    content: T


@dataclass
class Standard:
    number: Masked


def excluded():
    return {"secret": Field(exclude=True)}


def masked_by_method():
    return {"mask": field_serializer("secret")(lambda _self, _value: "****")}


def masked_as_a_whole():
    return {"dump": model_serializer(lambda self: {"name": self.name})}


# The annotation and value of the field `secret`, and what else the class defines.
WAYS_TO_HIDE = {
    "exclude": (str, SECRET, excluded),
    "annotated exclude": (Annotated[str, Field(exclude=True)], SECRET, dict),
    "exclude_if": (Annotated[str, Field(exclude_if=bool)], SECRET, dict),
    "field serializer": (str, SECRET, masked_by_method),
    "model serializer": (str, SECRET, masked_as_a_whole),
    "wrap serializer": (
        Annotated[str, WrapSerializer(lambda _value, _dump: "****")],
        SECRET,
        dict,
    ),
    "type alias": (Masked, SECRET, dict),
    "behind a validator": (Annotated[Masked, PlainValidator(str)], SECRET, dict),
    "in containers": (dict[str, Sequence[Masked]] | None, {"a": [SECRET]}, dict),
    "in a union": (int | tuple[Masked, Masked], (SECRET, SECRET), dict),
    "custom type": (CardNumber, SECRET, dict),
    "typed dictionary": (Keyed, {"type": SECRET}, dict),
    "named tuple": (Paired, Paired(SECRET), dict),
    "type argument": (Box[Masked], Box(SECRET), dict),
    "standard member": (Standard, Standard(SECRET), dict),
}


def define(kind, annotations, namespace=()):
    bases = (BaseModel,) if kind == "model" else ()
    made = type("Made", bases, {"__annotations__": annotations, **dict(namespace)})
    match kind:
        case "model":
            return made
        case "standard":
            return dataclass(made)
        case "slots":
            return pydantic.dataclasses.dataclass(made, slots=True, frozen=True)
        case "deferred":
            return pydantic.dataclasses.dataclass(made, config={"defer_build": True})
    made = pydantic.dataclasses.dataclass(made)
    if kind == "subclass":
        return type("Sub", (made,), {})
    return dataclass(type("Sub", (made,), {})) if kind == "standard subclass" else made


KINDS = "model", "pydantic", "slots", "deferred", "standard"
SUBCLASSES = "subclass", "standard subclass"


def hiding(kind, way):
    annotation, value, namespace = WAYS_TO_HIDE[way]
    made = define(kind, {"name": str, "secret": annotation}, namespace())
    return made(name="ada", secret=value)


def dumped(payload):
    return json.loads(json_text(payload, "the payload"))


@pytest.mark.parametrize("way", WAYS_TO_HIDE)
def test_hiding_class_is_dumped_as_pydantic_would(way):
    for kind in KINDS + SUBCLASSES:
        payload = hiding(kind, way)

        found = dumped(payload)

        assert SECRET not in str(found), kind
        assert found == TypeAdapter(type(payload)).dump_python(payload, mode="json")


@settings(max_examples=60)
@given(
    kind=st.sampled_from(KINDS),
    way=st.sampled_from(list(WAYS_TO_HIDE)),
    envelopes=st.lists(
        st.tuples(st.sampled_from(("list", "dict", *KINDS)), st.booleans()), max_size=3
    ),
)
def test_no_envelope_reveals_a_hidden_field(kind, way, envelopes):
    payload = hiding(kind, way)
    declared = type(payload)
    for envelope, is_typed in envelopes:
        if envelope == "list":
            payload, declared = [payload], list[declared]
        elif envelope == "dict":
            payload, declared = {"data": payload}, dict[str, declared]
        else:
            # Without a type, pydantic itself ignores what a standard dataclass hides.
            is_typed |= "standard" in {kind, *(one for one, _ in envelopes)}  # noqa: PLW2901
            declared = define(envelope, {"data": declared if is_typed else Any})
            payload = declared(data=payload)

    text = json_text(payload, "the payload")

    assert "ada" in text
    assert SECRET not in text


@pytest.mark.parametrize("kind", ["pydantic", "standard", "subclass"])
@pytest.mark.parametrize("member", ["model", "pydantic"])
@pytest.mark.parametrize("way", ["exclude", "model serializer"])
def test_class_that_hides_nothing_itself_keeps_our_formats(kind, member, way):
    inner = hiding(member, way)
    annotations = {
        "at": datetime,
        "url": AnyUrl,
        "all": Sequence[int],
        "type": type(inner),
    }

    payload = define(kind, annotations)(AT, AnyUrl("https://a.example/"), [1], inner)

    assert dumped(payload) == {
        "at": "2026-01-01T00:00:00+00:00",
        "url": "https://a.example/",
        "all": [1],
        "type": {"name": "ada"},
    }


@pytest.mark.parametrize("annotation", ["OnlyForTypeCheckers", type("Own", (), {})])
def test_dataclass_needs_no_annotation_that_pydantic_understands(annotation):
    assert dumped(make_dataclass("Made", [("a", annotation)])(1)) == {"a": 1}


def test_subclass_that_pydantic_cannot_dump_is_rejected():
    base = type(hiding("pydantic", "annotated exclude"))
    made = make_dataclass("Made", [("a", "OnlyForTypeCheckers")], bases=(base,))

    with pytest.raises(UsageError, match="hidden field"):
        dumped(made("ada", SECRET, 1))


@pytest.mark.parametrize(
    "secret",
    [
        ("secret", str, pydantic.Field(exclude=True)),
        ("secret", Annotated[str, pydantic.Field(exclude=True)]),
        ("secret", Annotated[str, pydantic.PlainSerializer(len)] | None),
        ("secret", "Annotated[str, Field(exclude=True)]"),
    ],
)
@pytest.mark.parametrize("other", ["OnlyForTypeCheckers", type("Code", (str,), {})])
def test_hiding_class_that_pydantic_cannot_dump_is_rejected(other, secret):
    made = make_dataclass("Made", [("a", other), secret])

    with pytest.raises(UsageError, match="hidden field"):
        dumped(made("a", SECRET))


def test_masking_class_that_pydantic_cannot_dump_is_rejected():
    mask = pydantic.field_serializer("secret")(lambda _self, _value: "***")
    members = [("a", "OnlyForTypeCheckers"), ("secret", str)]
    made = make_dataclass("Made", members, namespace={"mask": mask})

    with pytest.raises(UsageError, match="hidden field"):
        dumped(made("a", SECRET))
