#!/usr/bin/env python3
"""Runs a test suite in a network namespace from which it reaches its servers only through entry ports. Requires root.

    isolate.py FERRITE COMMAND [ARGUMENT...]

The suite gets `ferrite.py` as its binary. That starts each server in a second namespace, and asks this process to forward ports.
The address that the suite takes for PD's leads to the cluster's entry ports, as a TCP load balancer would. Status ports are
forwarded too, because the suites poll them. Nothing else connects the two namespaces.
"""

import asyncio
import ctypes
import json
import os
import socket
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

CLONE_NEWNET = 0x40000000
CHUNK_BYTES = 256 << 10


def enter_new_network() -> None:
    """Moves the calling thread to a network that has only a loopback device."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "create a network namespace, which requires root")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def split(address: str) -> tuple[str, int]:
    host, port = address.rsplit(":", 1)
    return host, int(port)


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(CHUNK_BYTES):
            writer.write(data)
            await writer.drain()
    writer.close()


async def connect(targets: list[str], reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Connects a client to the first target that accepts it."""
    for target in targets:
        with suppress(OSError):
            target_reader, target_writer = await asyncio.open_connection(*split(target))
            await asyncio.gather(copy(reader, target_writer), copy(target_reader, writer))
            return
    writer.close()


class Forwarder:
    """Listens in the clients' network, and connects in the servers'."""

    def __init__(self, clients: ThreadPoolExecutor) -> None:
        self.clients = clients
        self.targets: dict[str, list[str]] = {}
        self.servers: list[asyncio.AbstractServer] = []

    async def on_request(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Reads a list of [address, target, is_preferred], and closes the connection once these are forwarded."""
        try:
            for address, target, is_preferred in json.loads(await reader.readline()):
                is_new = address not in self.targets
                targets = self.targets.setdefault(address, [])
                if target not in targets:
                    targets.insert(0 if is_preferred else len(targets), target)
                if is_new:
                    listener = await asyncio.wrap_future(self.clients.submit(socket.create_server, split(address)))
                    # asyncio sets this only on the sockets that it creates. Accepted ones inherit it.
                    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    self.servers.append(await asyncio.start_server(partial(connect, targets), sock=listener))
        finally:
            writer.close()


async def run(ferrite: str, command: list[str], directory: str) -> int:
    enter_new_network()
    # Suites choose free ports in the clients' network, so the servers' own connections must use others.
    Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("61000 65000")
    wrapper, control = str(Path(__file__).resolve().with_name("ferrite.py")), f"{directory}/control"
    variables = {
        "FERRITE": wrapper,
        "FERRITE_BIN": wrapper,
        "CARGO_BIN_EXE_ferrite": wrapper,
        "FERRITE_ENTRY_BINARY": str(Path(ferrite).resolve()),
        "FERRITE_ENTRY_CONTROL": control,
        "FERRITE_ENTRY_NETWORK": f"/proc/{os.getpid()}/ns/net",
    }
    with ThreadPoolExecutor(1, initializer=enter_new_network) as clients:
        async with await asyncio.start_unix_server(Forwarder(clients).on_request, control):
            suite = clients.submit(lambda: subprocess.Popen(command, env=os.environ | variables)).result()
            return await asyncio.to_thread(suite.wait)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="ferrite-entry") as temporary:
        sys.exit(asyncio.run(run(sys.argv[1], sys.argv[2:], temporary)))
