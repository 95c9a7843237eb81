"""The reference of the Python API, written from the docstrings.

The headings of ``docs/api.md`` and ``docs/sink-api.md`` list the public names, and
``make docs`` rewrites the text below each. ``tests/unit/test_api_reference.py`` fails
while that text is stale.
"""

import re
import textwrap
from pathlib import Path
lazy from collections.abc import Iterable, Iterator

import griffe

ROOT = Path(__file__).parents[1]
PAGES = ROOT / "docs/api.md", ROOT / "docs/sink-api.md"
ENTRY = re.compile(r"(?ms)^### `(\S+)`\n.*?(?=^###? |\Z)")
_ROLE = re.compile(r":(?:attr|class|data|exc|func|meth|mod):`(?:~[\w.]*\.)?([\w.]+)`")
_LINE_LENGTH = 88
# A framework calls the methods of these classes, and users only name or subclass them.
_WITHOUT_MEMBERS = {
    "CeleryBackend",
    "MemorySink",
    "Moment",
    "OutboxAMQP",
    "OutboxBroker",
    "Sender",
    "SinkContract",
}
_NOT_CREATED_BY_USERS = {"Outbox", "OutboxAMQP"}
_PRIVATE_BASES = {"Source", "base_errors.WalferryError"}
_ALIASES_WITH_ENTRY = {"Delivery"}
_STARS = {
    griffe.ParameterKind.var_positional: "*",
    griffe.ParameterKind.var_keyword: "**",
}


def with_entries(page: str, modules: griffe.ModulesCollection) -> str:
    """Return the page with each name described as the code has it."""

    def entry(found: re.Match[str]) -> str:
        parts = [f"### `{found[1]}`", *_described(modules[found[1]])]
        return "\n\n".join(parts) + "\n\n"

    return ENTRY.sub(entry, page).rstrip() + "\n"


def load_modules() -> griffe.ModulesCollection:
    """Read the packages that have public names, without importing them."""
    loader = griffe.GriffeLoader(search_paths=[ROOT], allow_inspection=False)
    for package in "walferry", "cdc":
        loader.load(package)
    return loader.modules_collection


def _described(one: griffe.Object | griffe.Alias) -> Iterator[str]:
    target = one.final_target if isinstance(one, griffe.Alias) else one
    if target.name not in _NOT_CREATED_BY_USERS and (
        declaration := _declaration(target)
    ):
        yield f"```python\n{declaration}\n```"
    if isinstance(target, griffe.Class) and (
        bases := [f"`{one}`" for one in target.bases if str(one) not in _PRIVATE_BASES]
    ):
        yield f"Derives from {', '.join(bases)}."
    yield from _paragraphs(target)
    if isinstance(target, griffe.Class) and target.name not in _WITHOUT_MEMBERS:
        for name, member in target.members.items():
            if not name.startswith("_") and not member.is_alias and member.docstring:
                yield f"#### `{target.name}.{name}`"
                yield from _described(member)


def _declaration(one: griffe.Object) -> str:  # noqa: PLR0911 - one for each kind
    match one:
        case griffe.Function():
            keyword = "async def" if "async" in one.labels else "def"
            result = _synchronous(one).returns
            returns = f" -> {_spelled(result, one)}" if result else ""
            return _call(f"{keyword} {one.name}", _parameters(one), returns)
        case griffe.Class() if "__init__" in one.members:
            return _call(one.name, _parameters(one["__init__"]))
        case griffe.Class() if "NamedTuple" in map(str, one.bases):
            fields = [f for f in one.attributes.values() if "property" not in f.labels]
            return _call(one.name, map(_declaration, fields))
        case griffe.Class() if any(str(base).endswith("Enum") for base in one.bases):
            return "\n".join(f"{one.name}.{name}" for name in one.attributes)
        case griffe.Attribute():
            return _typed(one, one.name, one.annotation, one.value)
        case griffe.TypeAlias():
            return f"type {one.name} = {one.value}"
    return ""


def _synchronous(function: griffe.Function) -> griffe.Function:
    """Return the last overload, which is the one for synchronous connections."""
    return function.overloads[-1] if function.overloads else function


def _parameters(function: griffe.Function) -> Iterator[str]:
    has_star, exact = False, _synchronous(function).parameters
    for one in function.parameters:
        # The overloads tell connections apart by private protocols.
        kind = "Any" if str(one.annotation) == "Any" else exact[one.name].annotation
        if one.kind in _STARS:
            has_star = True
            yield _typed(function, _STARS[one.kind] + one.name, kind, None)
        elif one.name not in {"self", "cls"} and not _is_private_field(function, one):
            if one.kind is griffe.ParameterKind.keyword_only and not has_star:
                has_star = True
                yield "*"
            yield _typed(function, one.name, kind, one.default)


def _is_private_field(function: griffe.Function, parameter: griffe.Parameter) -> bool:
    return function.name == "__init__" and parameter.name.startswith("_")


def _typed(owner: griffe.Object, name: str, annotation: object, default: object) -> str:
    typed = f"{name}: {_spelled(annotation, owner)}" if annotation else name
    return typed if default is None else f"{typed} = {_spelled(default, owner)}"


def _spelled(code: object, owner: griffe.Object) -> str:
    """Replace our constants and type aliases, which have no entry, by their values."""
    if not isinstance(code, griffe.Expr):
        return str(code)
    name = code.left if isinstance(code, griffe.ExprSubscript) else code
    if (named := _constant_or_alias(name, owner)) is not None:
        value = _spelled(named.value, owner)
        if isinstance(code, griffe.ExprSubscript):
            (parameter,) = named.type_parameters
            return re.sub(rf"\b{parameter.name}\b", _spelled(code.slice, owner), value)
        return value
    if isinstance(code, griffe.ExprName | griffe.ExprAttribute):
        return str(code)
    return "".join(_spelled(part, owner) for part in code.iterate(flat=False))


def _constant_or_alias(
    code: object, owner: griffe.Object
) -> griffe.Attribute | griffe.TypeAlias | None:
    if not isinstance(code, griffe.ExprName | griffe.ExprAttribute):
        return None
    try:
        named = owner.modules_collection[code.canonical_path]
        named = named.final_target if named.is_alias else named
    except KeyError, griffe.AliasResolutionError:  # not one of ours
        return None
    is_value = isinstance(named, griffe.Attribute | griffe.TypeAlias)
    is_hidden = named.name not in _ALIASES_WITH_ENTRY
    return named if is_value and is_hidden and named.parent.is_module else None


def _call(head: str, parameters: Iterable[str], tail: str = "") -> str:
    listed = list(parameters)
    line = f"{head}({', '.join(listed)}){tail}"
    if len(line) <= _LINE_LENGTH:
        return line
    return "\n".join([f"{head}(", *(f"    {one}," for one in listed), f"){tail}"])


def _paragraphs(one: griffe.Object) -> Iterator[str]:
    if one.docstring is None:
        return
    # First, or the colons of a role would end the type of a section "Returns".
    sections = griffe.Docstring(_markdown(one.docstring.value), parent=one).parse(
        "google",
        warnings=False,
        returns_multiple_items=False,
        returns_named_value=False,
    )
    for section in sections:
        match section:
            case griffe.DocstringSectionText():
                yield section.value
            case griffe.DocstringSectionAdmonition():
                yield f"{section.title}: {section.value.description}"
            case griffe.DocstringSectionReturns():
                yield f"Returns: {section.value[0].description}"
            case griffe.DocstringSectionRaises():
                yield "Raises:"
                yield _bullets((e.annotation, e.description) for e in section.value)
            case (
                griffe.DocstringSectionParameters()
                | griffe.DocstringSectionAttributes()
            ):
                yield f"{section.kind.value.capitalize()}:"
                yield _bullets((e.name, e.description) for e in section.value)
            case _:
                raise ValueError(f"{one.path}: cannot show a section of {section.kind}")


def _bullets(entries: Iterable[tuple[object, str]]) -> str:
    return "\n".join(
        f"- `{name}`: {textwrap.indent(text, '  ').lstrip()}" for name, text in entries
    )


def _markdown(text: str) -> str:
    """Show a role such as ``:meth:`run```, and reStructuredText's literals, as code."""
    return _ROLE.sub(r"`\1`", text).replace("``", "`")


if __name__ == "__main__":
    loaded = load_modules()
    for path in PAGES:
        path.write_text(with_entries(path.read_text("utf-8"), loaded), "utf-8")
