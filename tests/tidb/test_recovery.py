"""Recovery of the whole cluster to a point in time, as docs/how-to/point-in-time-recovery.md describes it."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pymysql
from conftest import BOOT_SECONDS, free_ports, running, tidb_command
from harness import Cluster, Node, Sql, wait_until
from test_ingestion import concurrent_writes, fill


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
            ctl(pd, "job", "forget", job()["id"], "--yes")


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
        ctl(pd, "restore", f"--from={backups}", f"--to-time={ts}", "--allow-gaps", "--skip-rules")
        command = tidb_command(directory, pd, port, status_port)
        with (directory / "tidb.log").open("w") as log, running(command, cwd=directory, stdout=log, stderr=log):
            wait_until(accepts_sql, f"TiDB to start; see {log.name}", BOOT_SECONDS)
            with closing(Sql(port, database)) as sql:
                yield sql
    finally:
        node.kill()


def test_a_cluster_is_recovered_with_its_ingested_indexes(cluster: Cluster, sql: Sql, tmp_path: Path) -> None:
    pd, backups = cluster.nodes[0].pd, tmp_path / "backups"
    fill(sql)
    with followed(pd, backups):
        with concurrent_writes(sql):
            before_index = ctl(pd, "tso")[0]["ts"]
            sql("ALTER TABLE t ADD INDEX i (kind, name)")
            during_index = (before_index + ctl(pd, "tso")[0]["ts"]) // 2
        assert "ingest" in str(sql("ADMIN SHOW DDL JOBS 1"))
        sql("CREATE TABLE u (id INT PRIMARY KEY, kind INT, name VARCHAR(40), KEY (name))")
        sql("IMPORT INTO u FROM SELECT * FROM t")
        rows, before_mistake = sql("SELECT * FROM t ORDER BY id"), ctl(pd, "tso")[0]["ts"]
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
