"""sysbench and TPC-C while nodes are killed, and TPC-H compared with DuckDB. GO_TPC names the go-tpc binary."""

import os
import re
import subprocess
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path

import duckdb
import pytest
from harness import Cluster, Sql, wait_until

TPCH_KEYS = {
    "region": "r_regionkey",
    "nation": "n_nationkey",
    "supplier": "s_suppkey",
    "customer": "c_custkey",
    "part": "p_partkey",
    "partsupp": "ps_partkey, ps_suppkey",
    "orders": "o_orderkey",
    "lineitem": "l_orderkey, l_linenumber",
}


def run(command: list[str]) -> str:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=1800, check=False)
    # go-tpc exits with 0 after a failed check.
    assert done.returncode == 0 and "failed" not in done.stdout, done.stdout
    return done.stdout


def run_with_kills(cluster: Cluster, command: list[str], state: Callable[[], object]) -> None:
    """Kills each node in turn, which includes the PD leader. The load must keep changing `state` while a node is down."""
    wait_until(cluster.is_replicated, "three replicas of each region", 300)
    with subprocess.Popen(command) as load:

        def wait_for_commits() -> None:
            seen = set()

            def has_advanced() -> bool:
                assert load.poll() is None, "the load generator exited"
                seen.add(state())
                return len(seen) > 10

            wait_until(has_advanced, "transactions to commit", 300)

        try:
            for node in cluster.nodes:
                wait_for_commits()
                node.kill()
                try:
                    wait_for_commits()
                finally:
                    node.start()
                wait_until(node.is_ready, "the node to restart")
                wait_until(cluster.is_replicated, "the node to catch up", 300)
        finally:
            load.kill()


def test_sysbench_survives_kills(cluster: Cluster, sql: Sql) -> None:
    rows = 10_000
    sysbench = ["sysbench", "oltp_read_write", "--mysql-host=127.0.0.1", f"--mysql-port={sql.port}", "--mysql-user=root"]
    sysbench += [f"--mysql-db={sql.database}", f"--table-size={rows}", "--auto-inc=off", "--rand-type=uniform"]
    run([*sysbench, "prepare"])
    # TiDB closes a connection if the outcome of its commit is unknown.
    load = [*sysbench, "--threads=4", "--time=0", "--mysql-ignore-errors=1213,2013", "run"]
    run_with_kills(cluster, load, lambda: sql.value("SELECT SUM(k) FROM sbtest1"))
    # Each transaction deletes a row and inserts it again.
    assert sql.value("SELECT COUNT(*) FROM sbtest1") == rows
    sql("ADMIN CHECK TABLE sbtest1")


def test_tpcc_stays_consistent_under_kills(cluster: Cluster, sql: Sql) -> None:
    tpcc = [os.environ["GO_TPC"], "tpcc", "--host=127.0.0.1", f"--port={sql.port}", f"--db={sql.database}", "--warehouses=1"]
    run([*tpcc, "prepare", "--no-check"])
    load = [*tpcc, "run", "--threads=4", "--ignore-error"]
    run_with_kills(cluster, load, lambda: sql.value("SELECT SUM(d_next_o_id) FROM district"))
    sessions = f"SELECT COUNT(*) FROM information_schema.processlist WHERE db = '{sql.database}'"
    wait_until(lambda: sql.value(sessions) == 1, "the last transactions to end")
    assert run([*tpcc, "check"]).count("begin to check") >= 10


def test_tpch_agrees_with_duckdb(sql: Sql, tmp_path: Path) -> None:
    oracle = duckdb.connect(config={"autoinstall_known_extensions": False})
    oracle.execute("CALL dbgen(sf = 0.1)")
    for table, key in TPCH_KEYS.items():
        columns = "".join(f"{name} {kind} NOT NULL, " for name, kind, *_ in oracle.execute(f"DESCRIBE {table}").fetchall())
        sql(f"CREATE TABLE {table} ({columns.replace('VARCHAR', 'VARCHAR(200)')} PRIMARY KEY ({key}))")
        oracle.execute(f"COPY {table} TO '{tmp_path}/{table}.csv' (HEADER false)")
        sql(f"IMPORT INTO {table} FROM '{tmp_path}/{table}.csv'")
        sql(f"ANALYZE TABLE {table} ALL COLUMNS")
    queries = oracle.execute("FROM tpch_queries()").fetchall()
    assert len(queries) == 22
    for number, query in queries:
        # TiDB cannot name the columns of a derived table after its alias.
        query = re.sub(r"(count\(o_orderkey\))(.*c_orders) \(.*?\)", r"\1 AS c_count\2", query, flags=re.DOTALL)
        # DuckDB divides in floating point, and TiDB rounds a quotient to at least six fractional digits.
        expected = [
            tuple(pytest.approx(Decimal(cell), abs=Decimal("1e-6")) if isinstance(cell, float) else cell for cell in row)
            for row in oracle.execute(query).fetchall()
        ]
        assert expected and sql(query) == expected, f"query {number}"
