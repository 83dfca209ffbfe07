"""A throwaway server for tests. Under pytest, use the fixture ``ferrite``."""

from __future__ import annotations

import importlib.metadata
import json
import os
import secrets
import selectors
import subprocess
from typing import Self

__all__ = ["ThrowawayServer"]

# How long a server may take to start or to stop on an overloaded machine.
_TIMEOUT_SECONDS = 60
_WITHOUT_BINARY = "install the server, set FERRITE_BIN to its path, or set FERRITE_TEST_ENDPOINT to a running one"


class ThrowawayServer:
    """An empty database on free ports, in a ``ferrite`` process that skips syncs.

    The constructor blocks until it serves, and passes ``flags`` to ``ferrite playground``. It runs the binary that
    ``FERRITE_BIN`` names, or else that of the ``ferrite-server`` wheel, or else ``ferrite`` on ``PATH``. The server exits and
    deletes its data on :meth:`close`, at the end of a ``with`` block, or when this process dies.

    If ``FERRITE_TEST_ENDPOINT`` names a running server, such as a container, tests share that one and its data instead. Nothing
    is then started, stopped or deleted, and ``flags`` are ignored.
    """

    endpoint: str
    """The ``host:port`` that clients connect to."""

    prefix: bytes
    """A key prefix that no other test has, even on a shared server."""

    def __init__(self, *flags: str) -> None:
        self.prefix = f"test-{secrets.token_hex(8)}/".encode()
        self._process: subprocess.Popen[bytes] | None = None
        if running := os.environ.get("FERRITE_TEST_ENDPOINT"):
            self.endpoint = running
            return
        binary = _find_binary()
        command = [binary, "playground", "--throwaway", "--json", *flags]
        try:
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        except OSError as error:
            raise RuntimeError(f"start {binary}: {error.strerror}; {_WITHOUT_BINARY}") from error
        try:
            line = self._read_line()
            if not line:
                raise RuntimeError(f"start {binary}: the server reported no address; see its standard error")
            self.endpoint = json.loads(line)["pd"]
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Stops the server, and waits until it has exited."""
        if self._process is None:
            return
        self._process.terminate()
        try:
            self._process.wait(_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _read_line(self) -> bytes:
        """Returns the server's only line of output, or nothing if it exits or times out first."""
        assert self._process is not None
        assert self._process.stdout is not None
        with self._process.stdout as output, selectors.DefaultSelector() as selector:
            selector.register(output, selectors.EVENT_READ)
            return output.readline() if selector.select(_TIMEOUT_SECONDS) else b""


def _find_binary() -> str:
    if path := os.environ.get("FERRITE_BIN"):
        return path
    # The wheel's directory is not on PATH unless its environment is activated.
    try:
        wheel = importlib.metadata.distribution("ferrite-server")
    except importlib.metadata.PackageNotFoundError:
        return "ferrite"
    recorded = [str(file) for file in wheel.files or [] if file.name == "ferrite"]
    # `pip install --target` moves the binary to `bin` after it has recorded the path.
    paths = (str(wheel.locate_file(file)) for file in [*recorded, "bin/ferrite"])
    return next(filter(os.path.isfile, paths), "ferrite")
