"""What the transactions of both APIs share: the reports for the commit rule, and the detection of a run within another."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar

from ._native import Txn, Txns
from .calls import Call
from .errors import ConfigurationError, FerriteError
from .options import RunOptions, as_text

#: Holds True while a function of this context runs. Tasks that outlive the function share the list, and so see its end.
_is_in_function: ContextVar[list[bool]] = ContextVar("ferrite_run")


class Activity:
    """The library enforces the commit rule. This reports the two things that only Python can see: a write that raised or was
    cancelled here, and a call whose result has not reached the program."""

    def __init__(self, native: Txn) -> None:
        self._native = native
        self._in_flight: set[object] = set()

    def begin(self, is_write: bool) -> Callable[[BaseException | None], None]:
        """Notes a call. Returns the function to call at its end, with its exception if it has one."""
        call = object()
        self._in_flight.add(call)

        def on_end(error: BaseException | None) -> None:
            # The library has recorded its own errors, except those about arguments.
            is_recorded = isinstance(error, FerriteError) and not isinstance(error, ConfigurationError)
            if is_write and error is not None and not is_recorded:
                self._native.fail_write(type(error).__name__)
            self._in_flight.discard(call)

        return on_end

    def before_commit(self) -> None:
        if self._in_flight:
            self._native.fail_in_flight()
        else:
            self._native.report_idle()


def start_run(client: Txns, options: RunOptions) -> Call[Txn]:
    """Returns the call that gives the first attempt."""
    return Call(client.run(as_text(options, RunOptions), any(_is_in_function.get([]))))


@contextlib.contextmanager
def in_function() -> Iterator[None]:
    """Surrounds each call of a run's function."""
    is_running = [True]
    with _is_in_function.set(is_running):
        try:
            yield
        finally:
            is_running.clear()
