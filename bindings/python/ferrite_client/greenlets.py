"""Lets blocking calls wait cooperatively under gevent, which is imported only if the program has done so."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from typing import Any

from ._native import Hub


class _Result:
    """The part of a future's interface that the hub and scans use."""

    def __init__(self) -> None:
        self._event = import_module("gevent.event").Event()
        self._value: object = None
        self._error: BaseException | None = None

    def done(self) -> bool:
        return bool(self._event.is_set())

    def set_result(self, value: object) -> None:
        self._value = value
        self._event.set()

    def set_exception(self, error: BaseException) -> None:
        self._error = error
        self._event.set()

    def cancel(self) -> None:
        # The traceback must not keep a result alive, because it can be a lock.
        self._value = None
        self._event.set()

    def get(self) -> object:
        self._event.wait()
        try:
            if self._error is not None:
                raise self._error
            return self._value
        finally:
            # The traceback refers to this object. A cycle would keep the caller's transaction and its locks alive.
            self._error = None


class Waiters:
    """The greenlets of one thread that wait for calls."""

    def __init__(self, loop: Any) -> None:
        self.loop = loop
        self.pid = os.getpid()
        self._hub = Hub()
        self._watcher = loop.io(self._hub.fileno(), 1)
        self._count = 0

    def wait(self, operation: Any) -> Any:
        """Runs an operation while other greenlets run. An exception such as ``gevent.Timeout`` cancels it."""
        answer = operation.now()
        if answer is not ...:
            return answer
        result = _Result()
        started = operation.start(self._hub, result)
        # The watcher keeps gevent's loop alive, so it runs only while a greenlet waits.
        self._count += 1
        if self._count == 1:
            self._watcher.start(self._settle)
        try:
            return result.get()
        except BaseException:
            started.cancel()
            result.cancel()
            raise
        finally:
            self._count -= 1
            if self._count == 0:
                self._watcher.stop()

    def _settle(self) -> None:
        if self.pid != os.getpid():
            # A forked process shares the hub's socket, and must not consume its parent's wake-ups.
            self._watcher.stop()
            return
        try:
            self._hub.drain()
        finally:
            self._hub.hand_over()


def current() -> Waiters | None:
    """Returns the waiters of this thread, or None if it has no other greenlets to run or cannot switch to them."""
    module = sys.modules.get("gevent.hub")
    # Unlike `get_hub`, this creates no event loop in a thread that does not use gevent.
    hub = module._get_hub() if module is not None and hasattr(module, "_get_hub") else None
    if module is None or hub is None or hub.loop is None or module.getcurrent() is hub:
        return None
    # The waiters are stored on gevent's hub, so that they end with their thread.
    waiters: Waiters | None = getattr(hub, "_ferrite_waiters", None)
    if waiters is None or waiters.loop is not hub.loop or waiters.pid != os.getpid():
        waiters = hub._ferrite_waiters = Waiters(hub.loop)
    return waiters
