"""A griffe extension that turns Sphinx roles such as ``:meth:`run``` into links."""

import re
from typing import Any

import griffe

_ROLE = re.compile(r":(?:attr|class|data|exc|func|meth|mod):`(~?)([\w.]+)`")


class DocstringRoles(griffe.Extension):
    """Links a role to its target, or shows it as code if the reference omits that."""

    def on_object(self, *, obj: griffe.Object, **_kwargs: Any) -> None:
        """Rewrite one docstring, once its package is loaded."""
        if obj.docstring is not None:
            text = obj.docstring.value
            obj.docstring.value = _ROLE.sub(lambda role: _link(obj, role), text)


def _link(scope: griffe.Object, role: re.Match[str]) -> str:
    is_short, name = role.groups()
    first, dot, rest = name.partition(".")
    try:
        path = scope.resolve(first) + dot + rest
    except griffe.NameResolutionError:
        path = name
    shown = name.rpartition(".")[2] if is_short else name
    return f'<autoref identifier="{path}" optional><code>{shown}</code></autoref>'
