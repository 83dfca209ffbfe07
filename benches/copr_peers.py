"""Prints the CPU nanoseconds per row of DuckDB, or of TiDB's embedded unistore, for the queries of `cargo xtask bench copr`.

Usage: copr_peers.py ROWS [TIDB_SERVER]
"""

import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import duckdb
import pymysql  # type: ignore[import-untyped]

RUNS = 3
BATCH_ROWS = 10_000
COLUMNS = "id BIGINT, customer INT, quantity INT, price DECIMAL(12, 2), city VARCHAR(20), placed DATE, comment VARCHAR(40)"
# The same rows and queries as in src/copr/orders.rs.
INSERT = """
    INSERT INTO orders
    SELECT id, h % 100003, h % 50, h % 999983 * 0.01, CONCAT('city ', h % 97),
        CAST(CONCAT('2024-01-', 1 + h % 31) AS DATE), CONCAT('comment on order ', h)
    FROM (SELECT id, id * 2654435761 % 4294967291 AS h FROM ({ids}) ids) hashed
"""
QUERIES = {
    "count": "SELECT COUNT(*) FROM orders",
    "filter-and-sum": "SELECT SUM(price) FROM orders WHERE quantity < 25",
    "group-by": "SELECT COUNT(*), SUM(quantity), SUM(price), MIN(customer), MAX(placed), city FROM orders GROUP BY city",
    "top-n": "SELECT id, price FROM orders ORDER BY price DESC LIMIT 10",
}


def measure(cursor: Any, cpu_seconds: Callable[[], float], rows: int) -> dict[str, float]:
    def cost(query: str) -> float:
        before = cpu_seconds()
        cursor.execute(query)
        cursor.fetchall()
        return (cpu_seconds() - before) * 1e9 / rows

    cursor.execute(QUERIES["count"])
    assert cursor.fetchone() == (rows,)
    return {name: statistics.median(cost(query) for _ in range(RUNS)) for name, query in QUERIES.items()}


def measure_duckdb(rows: int) -> dict[str, float]:
    with duckdb.connect(config={"threads": 1}) as database:
        database.execute("SET enable_progress_bar = false")
        database.execute(f"CREATE TABLE orders ({COLUMNS})")
        database.execute(INSERT.format(ids=f"SELECT range AS id FROM range({rows})"))
        return measure(database, time.process_time, rows)


def process_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def connect(server: subprocess.Popen[bytes], port: int) -> Any:
    deadline = time.monotonic() + 300
    while server.poll() is None and time.monotonic() < deadline:
        try:
            return pymysql.connect(host="127.0.0.1", port=port, user="root", database="test", autocommit=True).cursor()
        except pymysql.OperationalError:
            time.sleep(0.2)
    sys.exit("tidb-server did not start")


def load_unistore(cursor: Any, rows: int) -> None:
    cursor.execute("SET GLOBAL tidb_enable_auto_analyze = OFF")
    cursor.execute(f"CREATE TABLE orders ({COLUMNS}, PRIMARY KEY (id))")
    cursor.execute("CREATE TABLE numbers (n BIGINT PRIMARY KEY)")
    cursor.executemany("INSERT INTO numbers VALUES (%s)", range(BATCH_ROWS))
    for first in range(0, rows, BATCH_ROWS):
        cursor.execute(INSERT.format(ids=f"SELECT n + {first} AS id FROM numbers WHERE n < {rows - first}"))
    for query in QUERIES.values():
        cursor.execute(f"EXPLAIN {query}")
        assert any(task == "cop[tikv]" and ("Agg" in name or "TopN" in name) for name, _, task, *_ in cursor), query


def measure_unistore(rows: int, binary: Path) -> dict[str, float]:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "tidb.toml").write_text("[tikv-client.copr-cache]\ncapacity-mb = 0.0\n")
        flags = ["-store=unistore", "-config=tidb.toml", "-host=127.0.0.1", f"-P={port}", "-report-status=false"]
        flags += [f"-{name}={directory}/{name}" for name in ["path", "socket", "temp-dir", "log-file"]]
        with subprocess.Popen([binary, *flags], cwd=directory, stdout=subprocess.DEVNULL) as server:
            try:
                cursor = connect(server, port)
                load_unistore(cursor, rows)
                return measure(cursor, lambda: process_seconds(server.pid), rows)
            finally:
                server.kill()


if __name__ == "__main__":
    count = int(sys.argv[1])
    print(json.dumps(measure_unistore(count, Path(sys.argv[2]).resolve()) if len(sys.argv) > 2 else measure_duckdb(count)))
