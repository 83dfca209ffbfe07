"""Access to the cluster that conftest.py starts."""

import json
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pymysql


def wait_until(condition: Callable[[], Any], what: str, seconds: float = 120) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)


class Sql:
    """A connection in autocommit mode. Calling it runs a statement and returns the rows."""

    def __init__(self, port: int, database: str | None = None) -> None:
        self.port, self.database = port, database
        self.connection = pymysql.connect(
            host="127.0.0.1", port=port, user="root", database=database, autocommit=True, read_timeout=1800
        )

    def __call__(self, statement: str) -> list[tuple]:
        with self.connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall())

    def value(self, query: str) -> Any:
        [(value,)] = self(query)
        return value

    def insert(self, table: str, rows: list[tuple]) -> None:
        with self.connection.cursor() as cursor:
            cursor.executemany(f"INSERT INTO {table} VALUES ({', '.join(['%s'] * len(rows[0]))})", rows)

    def pushed_down(self, query: str) -> set[str]:
        """Returns the names of the operators that the stores run for a query."""
        plan = self(f"EXPLAIN FORMAT = 'brief' {query}")
        return {row[0].lstrip("└├│─ ").split("(")[0] for row in plan if row[2] == "cop[tikv]"}

    @contextmanager
    def blacklist(self, functions: Iterable[str]) -> Iterator[None]:
        """Makes TiDB evaluate these functions itself."""
        self.insert("mysql.expr_pushdown_blacklist", [(name, "tikv", "test") for name in functions])
        try:
            self("ADMIN RELOAD expr_pushdown_blacklist")
            yield
        finally:
            self("DELETE FROM mysql.expr_pushdown_blacklist WHERE reason = 'test'")
            self("ADMIN RELOAD expr_pushdown_blacklist")

    def another(self) -> "Sql":
        return Sql(self.port, self.database)

    def close(self) -> None:
        self.connection.close()


WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def http_get(address: str, path: str) -> Any:
    with WITHOUT_PROXY.open(f"http://{address}/{path}", timeout=60) as response:
        return json.load(response)


@dataclass
class Node:
    """A process with a store and a PD member."""

    command: list[str]
    data: Path
    pd: str
    status: str

    def start(self) -> None:
        with self.data.with_suffix(".log").open("a") as log:
            self.process = subprocess.Popen([*self.command, f"--data-dir={self.data}"], stdout=log, stderr=log)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def is_ready(self) -> bool:
        assert self.process.poll() is None, f"Ferrite exited; see {self.data}.log"
        try:
            return http_get(self.status, "status")["ready"]
        except OSError:
            return False

    def engine_bytes(self) -> int:
        total = 0
        for path in (self.data / "store/engine").rglob("*"):
            with suppress(FileNotFoundError):
                total += path.stat().st_blocks * 512
        return total


@dataclass
class Cluster:
    nodes: list[Node]
    port: int
    tidb_log: Path

    def pd_get(self, path: str) -> Any:
        return http_get(self.nodes[0].pd, f"pd/api/v1/{path}")

    def pd_post(self, path: str, body: dict[str, Any]) -> None:
        WITHOUT_PROXY.open(f"http://{self.nodes[0].pd}/pd/api/v1/{path}", json.dumps(body).encode(), timeout=60).close()

    def is_replicated(self) -> bool:
        checks = ["miss-peer", "pending-peer", "down-peer", "learner-peer"]
        try:
            return all(self.pd_get(f"regions/check/{check}")["count"] == 0 for check in checks)
        except OSError:
            return False

    @contextmanager
    def database(self, name: str) -> Iterator[Sql]:
        sql = Sql(self.port)
        sql(f"CREATE DATABASE {name}")
        sql(f"USE {name}")
        sql.database = name
        try:
            yield sql
        finally:
            sql.close()
