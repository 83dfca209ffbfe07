"""Gives each process its own client. A forked process has none of the library's threads, so it cannot use its parent's."""

from __future__ import annotations

import os
from collections.abc import Callable

from ._native import Txns
from .errors import ClosedError, ConfigurationError

_forks = 0


def _count_fork() -> None:
    global _forks
    _forks += 1


os.register_at_fork(after_in_child=_count_fork)


def this_process() -> tuple[int, int]:
    """Identifies the process. The ID of a dead ancestor can be reused, and servers that fork in C skip Python's hooks."""
    return os.getpid(), _forks


def check_lock_owner(process: tuple[int, int]) -> None:
    if process != this_process():
        raise ConfigurationError("the lock was inherited through fork", "acquire it in the process that uses it", False, None)


class PerProcess:
    """A client that connects again after a fork. It has no lock, which another thread could hold during the fork."""

    def __init__(self, connect: Callable[[], Txns]) -> None:
        self._connect = connect
        self._clients = {this_process(): connect()}
        self._is_closed = False

    def get(self) -> Txns:
        process = this_process()
        if process not in self._clients and not self._is_closed:
            # If several threads connect at once, all use the first client.
            self._clients.setdefault(process, self._connect())
        if self._is_closed:
            raise ClosedError("the database has been closed", "open it again, and close it only after its last use", False, None)
        return self._clients[process]

    def close(self) -> None:
        self._is_closed = True
        if client := self._clients.get(this_process()):
            client.close()
