"""Starts three Ferrite nodes and one TiDB server with default settings. FERRITE and TIDB_SERVER name the binaries."""

import os
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pymysql
import pytest
from harness import Cluster, Node, Sql, wait_until

BOOT_SECONDS = 600


@contextmanager
def running(command: list[str], **options) -> Iterator[subprocess.Popen]:
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.wait(60)
            except subprocess.TimeoutExpired:
                process.kill()


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def tidb_command(directory: Path, pd: str, port: int, status_port: int) -> list[str]:
    flags = {
        "store": "tikv",
        "path": pd,
        "host": "127.0.0.1",
        "P": port,
        "status-host": "127.0.0.1",
        "status": status_port,
        "socket": directory / "tidb.sock",
        "temp-dir": directory / "tmp",
    }
    return [os.environ["TIDB_SERVER"], *(f"-{name}={value}" for name, value in flags.items())]


def three_nodes(directory: Path) -> list[Node]:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(9)]
    members = ",".join(f"pd-{n}={address}" for n, address in enumerate(addresses[:3]))
    nodes = []
    for n in range(3):
        pd, store, status = addresses[n::3]
        flags = [f"--pd-addr={pd}", f"--addr={store}", f"--status-addr={status}", f"--initial-cluster={members}"]
        nodes.append(Node([os.environ["FERRITE"], "server", *flags], directory / f"node-{n}", pd, status))
    return nodes


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    tidb_log = directory / "tidb.log"
    with ExitStack() as stack:
        nodes = three_nodes(directory)
        for node in nodes:
            node.start()
            stack.callback(node.kill)
        wait_until(lambda: all(node.is_ready() for node in nodes), "Ferrite to start")
        pd = ",".join(node.pd for node in nodes)

        port, status_port = free_ports(2)
        log = stack.enter_context(tidb_log.open("w"))
        tidb = stack.enter_context(running(tidb_command(directory, pd, port, status_port), cwd=directory, stdout=log, stderr=log))

        def accepts_sql() -> bool:
            assert tidb.poll() is None, f"TiDB exited; see {tidb_log}"
            try:
                Sql(port).close()
            except pymysql.OperationalError:
                return False
            return True

        wait_until(accepts_sql, f"TiDB to start; see {tidb_log}", BOOT_SECONDS)
        yield Cluster(nodes, port, tidb_log)


@pytest.fixture
def sql(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Sql]:
    """A connection to an empty database."""
    # A name has at most 64 characters. The end is kept, because it has the test's parameters.
    with cluster.database(re.sub(r"\W", "_", f"t_{request.node.name[-62:]}")) as connection:
        yield connection
