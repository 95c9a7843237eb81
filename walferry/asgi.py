"""Makes ``tasks_in()`` work in FastAPI's synchronous dependencies."""

from __future__ import annotations

from typing import Any

from walferry.tasks import request_scope


class TasksMiddleware:
    """ASGI middleware: ``api.add_middleware(TasksMiddleware)``.

    FastAPI runs each ``def`` dependency in a copy of the request's context. This
    middleware lets all copies share the session that was passed to ``tasks_in()``.
    """

    def __init__(self, app: Any) -> None:
        self.app = app

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Serve one request."""
        with request_scope():
            await self.app(scope, receive, send)
