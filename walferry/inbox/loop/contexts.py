"""Gives each piece of work in a thread the context variables of ``run()``'s caller.

Django needs more than a copy of them. It keeps its cache backends, language and time
zone in asgiref's locals, which are context variables. asgiref hides them from another
thread, and a memcached client is not thread-safe. So each thread keeps its own
backends, and each piece of work activates the caller's language, time zone and URL
prefix.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any
lazy from datetime import tzinfo


class ThreadContext:
    """What the work of one thread starts from. Create and use it in that thread."""

    def __init__(self, callers: Context) -> None:
        self._start = callers

    def run[T](self, work: Callable[[], T]) -> T:
        return self._start.copy().run(work)

    def close(self) -> None:
        """Release what the thread has kept."""


class _DjangoContext(ThreadContext):
    def __init__(
        self, callers: Context, language: str | None, zone: tzinfo | None, prefix: str
    ) -> None:
        super().__init__(Context())
        self._language, self._zone, self._prefix = language, zone, prefix
        self._of_caches = _variables_of(_touch_caches)
        self._adopt(callers, set(callers) - self._of_caches)

    def run[T](self, work: Callable[[], T]) -> T:
        context = self._start.copy()
        try:
            context.run(self._activate)
            return context.run(work)
        finally:
            self._adopt(context, self._of_caches.intersection(context))

    def close(self) -> None:
        from django.core.cache import caches

        with suppress(Exception):  # the thread ends all the same
            self._start.run(caches.close_all)

    def _adopt(self, source: Context, variables: set[ContextVar[Any]]) -> None:
        for variable in variables:
            self._start.run(variable.set, source[variable])

    def _activate(self) -> None:
        from django.urls import set_script_prefix
        from django.utils import timezone, translation

        set_script_prefix(self._prefix)
        if self._language is None:
            translation.deactivate_all()
        elif self._language != translation.get_language():
            translation.activate(self._language)
        if self._zone:
            timezone.activate(self._zone)


def _touch_caches() -> None:
    from django.core.cache import caches

    caches["walferry"] = None
    del caches["walferry"]


def _variables_of(change: Callable[[], object]) -> set[ContextVar[Any]]:
    """Return the context variables that this call sets; their names are all alike."""
    context = Context()
    context.run(change)
    return set(context)


def from_caller() -> Callable[[], ThreadContext]:
    """Note the current context, and return a factory for each thread to call."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return partial(ThreadContext, copy_context())
    from django.urls import get_script_prefix
    from django.utils import timezone, translation

    zone = None
    with suppress(TypeError, KeyError):  # TIME_ZONE is None, or has no data
        zone = timezone.get_current_timezone()
    language, prefix = translation.get_language(), get_script_prefix()
    return partial(_DjangoContext, copy_context(), language, zone, prefix)
