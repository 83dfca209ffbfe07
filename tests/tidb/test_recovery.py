"""Recovery of the whole cluster to a point in time, from a continuous backup and by a flashback."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pymysql
import pytest
from conftest import BOOT_SECONDS, free_ports, running, tidb_command
from harness import Cluster, Node, Sql, wait_until
from test_ingestion import ROWS, concurrent_writes, destroy_dropped_table, fill
from test_pd import resolved_time


def ctl(pd: str, *args: str) -> list[dict[str, Any]]:
    command = [os.environ["FERRITE"], "ctl", "--json", "--timeout=60s", f"--pd-addr={pd}", *args]
    output = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
    return [json.loads(line) for line in output.splitlines()]


@contextmanager
def followed(pd: str, backups: Path) -> Iterator[None]:
    def job() -> dict[str, Any]:
        return next((job for job in ctl(pd, "job") if job["kind"] == "continuous-backup"), {})

    command = [os.environ["FERRITE"], "ctl", f"--pd-addr={pd}", "backup", "follow", f"--to={backups}", "--txn", "--interval=1s"]
    try:
        with running(command) as follower:
            wait_until(lambda: job().get("phase") == "follow", "the full backup", BOOT_SECONDS)
            yield
        assert follower.returncode == 0
    finally:
        if job():
            ctl(pd, "job", "remove", job()["id"], "--yes")


@contextmanager
def recovered(backups: Path, ts: int, directory: Path, database: str | None) -> Iterator[Sql]:
    """Restores a new cluster, and starts TiDB on it."""
    directory.mkdir()
    *ports, port, status_port = free_ports(5)
    pd, store, status = (f"127.0.0.1:{port}" for port in ports)
    flags = [f"--pd-addr={pd}", f"--addr={store}", f"--status-addr={status}"]
    node = Node([os.environ["FERRITE"], "server", *flags], directory / "node", pd, status)

    def accepts_sql() -> bool:
        try:
            Sql(port).close()
        except pymysql.OperationalError:
            return False
        return True

    node.start()
    try:
        wait_until(node.is_ready, "Ferrite to start")
        # The only gaps are those of dropped tables and of temporary indexes.
        ctl(pd, "restore", f"--from={backups}", f"--to-time={ts}", "--allow=gaps", "--skip=rules")
        command = tidb_command(directory, pd, port, status_port)
        with (directory / "tidb.log").open("w") as log, running(command, cwd=directory, stdout=log, stderr=log):
            wait_until(accepts_sql, f"TiDB to start; see {log.name}", BOOT_SECONDS)
            with closing(Sql(port, database)) as sql:
                yield sql
    finally:
        node.kill()


@contextmanager
def flashback_allowed(sql: Sql) -> Iterator[None]:
    """Waits until TiDB accepts a flashback, and checks afterwards that writes and DDL work."""
    wait_until(lambda: sql("SELECT 1 FROM mysql.tidb WHERE variable_name = 'tikv_gc_safe_point'"), "TiDB's first GC round")
    # TiDB's setting stays off after a flashback.
    ttl_jobs = sql.value("SELECT @@global.tidb_ttl_job_enable")
    yield
    assert sql("SELECT @@global.tidb_gc_enable, @@global.tidb_super_read_only") == [(1, 0)]
    sql(f"SET GLOBAL tidb_ttl_job_enable = {ttl_jobs}")
    sql("CREATE TABLE afterwards (id INT)")
    sql("INSERT INTO afterwards VALUES (1)")
    sql("ALTER TABLE afterwards ADD INDEX i (id)")
    sql("ADMIN CHECK TABLE afterwards")


def test_a_flashback_across_the_restore_of_one_table_is_cancelled(cluster: Cluster, sql: Sql, tmp_path: Path) -> None:
    pd = cluster.nodes[0].pd
    with flashback_allowed(sql):
        for table in ["restored", "untouched"]:
            sql(f"CREATE TABLE {table} (id INT PRIMARY KEY, v INT)")
            sql(f"INSERT INTO {table} VALUES (1, 1)")
        target = resolved_time(sql)
        sql("UPDATE restored SET v = 2")
        sql("UPDATE untouched SET v = 2")
        where = f"table_schema = '{sql.database}' AND table_name = 'restored'"
        table_id = sql.value(f"SELECT tidb_table_id FROM information_schema.tables WHERE {where}")
        keys = ["--hex", f"--prefix=74{table_id | 1 << 63:016x}"]
        ctl(pd, "backup", "create", f"--to={tmp_path}/table", *keys)
        ctl(pd, "restore", f"--from={tmp_path}/table", "--skip=rules", "--yes")

        with pytest.raises(pymysql.MySQLError, match="cannot flash back.*a restore of"):
            sql(f"FLASHBACK CLUSTER TO TIMESTAMP '{target}'")
        assert sql("SELECT v FROM restored UNION ALL SELECT v FROM untouched") == [(2,), (2,)]
        assert sql(f"SELECT v FROM untouched AS OF TIMESTAMP '{target}'") == [(1,)]
        with pytest.raises(pymysql.MySQLError, match="changed their history"):
            sql(f"SELECT v FROM restored AS OF TIMESTAMP '{target}'")


def test_a_flashback_passes_destroyed_tables_and_undoes_ingestions(sql: Sql) -> None:
    with flashback_allowed(sql):
        fill(sql)
        sql("CREATE TABLE imported LIKE t")
        sql("CREATE TABLE dropped (id INT)")
        sql("INSERT INTO dropped VALUES (1)")
        sql("DROP TABLE dropped")
        job, target = sql("ADMIN SHOW DDL JOBS 1")[0][0], resolved_time(sql)

        destroy_dropped_table(sql, job)
        sql("ALTER TABLE t ADD INDEX i (kind, name)")
        assert "ingest" in str(sql("ADMIN SHOW DDL JOBS 1"))
        sql("IMPORT INTO imported FROM SELECT * FROM t")
        sql("DELETE FROM t WHERE kind = 1")
        sql(f"FLASHBACK CLUSTER TO TIMESTAMP '{target}'")

        assert sql("SELECT (SELECT COUNT(*) FROM t), (SELECT COUNT(*) FROM imported)") == [(ROWS, 0)]
        assert "i" not in {row[2] for row in sql("SHOW INDEX FROM t")}
        sql("ADMIN CHECK TABLE t")


def test_a_cluster_is_recovered_with_its_ingested_indexes(cluster: Cluster, sql: Sql, tmp_path: Path) -> None:
    pd, backups = cluster.nodes[0].pd, tmp_path / "backups"
    fill(sql)
    with followed(pd, backups):
        with concurrent_writes(sql):
            before_index = int(ctl(pd, "debug", "tso")[0]["ts"])
            sql("ALTER TABLE t ADD INDEX i (kind, name)")
            during_index = (before_index + int(ctl(pd, "debug", "tso")[0]["ts"])) // 2
        assert "ingest" in str(sql("ADMIN SHOW DDL JOBS 1"))
        sql("CREATE TABLE u (id INT PRIMARY KEY, kind INT, name VARCHAR(40), KEY (name))")
        sql("IMPORT INTO u FROM SELECT * FROM t")
        rows, before_mistake = sql("SELECT * FROM t ORDER BY id"), int(ctl(pd, "debug", "tso")[0]["ts"])
        sql("DROP TABLE u")
        sql("DELETE FROM t WHERE kind = 1")

    with recovered(backups, before_mistake, tmp_path / "finished", sql.database) as copy:
        for table in ["t", "u"]:
            assert copy(f"SELECT * FROM {table} ORDER BY id") == rows
            copy(f"ADMIN CHECK TABLE {table}")
        assert copy.value("SELECT COUNT(*) FROM t USE INDEX (i)") == len(rows)
        copy("INSERT INTO t VALUES (-1, 0, 'after the recovery')")

    with recovered(backups, during_index, tmp_path / "running", sql.database) as copy:
        wait_until(lambda: "i" in {row[2] for row in copy("SHOW INDEX FROM t")}, "ADD INDEX to resume", BOOT_SECONDS)
        copy("ADMIN CHECK TABLE t")
