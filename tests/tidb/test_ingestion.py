"""ADD INDEX and IMPORT INTO with default settings, with which TiDB ingests sorted pairs instead of writing transactions."""

import itertools
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pymysql
import pytest
from harness import Cluster, Sql, wait_until

ROWS = 10_000


def fill(sql: Sql) -> None:
    sql("CREATE TABLE t (id INT PRIMARY KEY, kind INT, name VARCHAR(40))")
    sql(f"SPLIT TABLE t BETWEEN (0) AND ({ROWS}) REGIONS 3")
    sql.insert("t", [(n, n % 10, f"name {n}") for n in range(ROWS)])


@contextmanager
def concurrent_writes(sql: Sql) -> Iterator[None]:
    stop = threading.Event()

    def write() -> int:
        with closing(sql.another()) as writer:
            for n in itertools.count(ROWS):
                writer(f"INSERT INTO t VALUES ({n}, {n % 10}, 'name {n}')")
                writer(f"UPDATE t SET kind = kind + 1, name = 'changed {n}' WHERE id = {random.randrange(n)}")
                writer(f"DELETE FROM t WHERE id = {random.randrange(n)}")
                if stop.wait(0.02):
                    break
        return n - ROWS

    with ThreadPoolExecutor() as pool:
        rounds = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        assert rounds.result() > 1


def destroy_dropped_table(sql: Sql, job: int) -> None:
    """Waits until TiDB's GC has sent UnsafeDestroyRange for the table that a DDL job has dropped."""

    def is_collected() -> bool:
        # TiDB keeps a dropped table for at least ten minutes and collects every ten minutes, so backdate both.
        sql(f"UPDATE mysql.gc_delete_range SET ts = 1 WHERE job_id = {job}")
        sql("DELETE FROM mysql.tidb WHERE variable_name = 'tikv_gc_last_run_time'")
        sql("DO SLEEP(2)")
        return not sql(f"SELECT 1 FROM mysql.gc_delete_range WHERE job_id = {job}")

    wait_until(is_collected, "TiDB's GC", 400)


@pytest.mark.parametrize("index", ["INDEX i (kind, name)", "UNIQUE INDEX i (name)"], ids=["plain", "unique"])
def test_add_index_under_concurrent_writes(sql: Sql, index: str) -> None:
    fill(sql)
    with concurrent_writes(sql):
        sql(f"ALTER TABLE t ADD {index}")
    assert "ingest" in str(sql("ADMIN SHOW DDL JOBS 1"))
    sql("ADMIN CHECK TABLE t")
    assert sorted(sql("SELECT id, name FROM t USE INDEX (i)")) == sorted(sql("SELECT id, name FROM t USE INDEX ()"))


def test_a_unique_index_rejects_duplicates(sql: Sql) -> None:
    fill(sql)
    sql("INSERT INTO t VALUES (-1, 0, 'twice'), (1000000, 0, 'twice')")
    with concurrent_writes(sql), pytest.raises(pymysql.IntegrityError, match="Duplicate entry 'twice'"):
        sql("ALTER TABLE t ADD UNIQUE INDEX i (name)")
    sql("DELETE FROM t WHERE id = -1")
    sql("ALTER TABLE t ADD UNIQUE INDEX i (name)")
    sql("ADMIN CHECK TABLE t")


def test_import_into(sql: Sql, tmp_path: Path) -> None:
    rows = [(n, f"name {n}", "x" * (n % 500)) for n in range(ROWS)]
    (tmp_path / "rows.csv").write_text("".join(f"{n},{name},{padding}\n" for n, name, padding in rows))
    for table, source in [("t", f"'{tmp_path}/rows.csv'"), ("u", "SELECT * FROM t")]:
        sql(f"CREATE TABLE {table} (id INT PRIMARY KEY, name VARCHAR(20) UNIQUE, padding TEXT)")
        sql(f"IMPORT INTO {table} FROM {source}")
        assert sql(f"SELECT * FROM {table} ORDER BY id") == rows
        sql(f"ADMIN CHECK TABLE {table}")


def test_gc_releases_the_space_of_a_dropped_table(cluster: Cluster, sql: Sql, tmp_path: Path) -> None:
    size = 64 << 20
    # Compression halves hexadecimal digits, but cannot go below `size`.
    (tmp_path / "rows.csv").write_text("".join(f"{n},{random.randbytes(size // 4096).hex()}\n" for n in range(4096)))
    sql("CREATE TABLE t (id INT PRIMARY KEY, padding BLOB)")
    sql(f"IMPORT INTO t FROM '{tmp_path}/rows.csv'")
    wait_until(cluster.is_replicated, "all replicas to have the rows")
    sql("DROP TABLE t")
    job = sql("ADMIN SHOW DDL JOBS 1")[0][0]
    before = [node.engine_bytes() for node in cluster.nodes]

    def released() -> int:
        return min(used - node.engine_bytes() for used, node in zip(before, cluster.nodes, strict=True))

    destroy_dropped_table(sql, job)
    wait_until(lambda: released() > 0.75 * size, "every store to release the space", 300)
