"""TiDB's BACKUP and RESTORE statements."""

from pathlib import Path

import pymysql
import pytest
from harness import Sql

ROWS = "SELECT * FROM t ORDER BY id"
ROCKSDB_MAGIC = (0x88E241B785F4CFF7).to_bytes(8, "little")


def test_a_database_and_an_increment_are_restored(sql: Sql, tmp_path: Path) -> None:
    sql("CREATE TABLE t (id INT PRIMARY KEY, n INT, body TEXT, KEY (n)) PARTITION BY HASH (id) PARTITIONS 2")
    sql.insert("t", [(n, n % 7, "x" * n) for n in range(600)])
    sql("SPLIT TABLE t BY (200), (400)")
    full = sql(ROWS)
    [(_, _, backup_ts, *_)] = sql(f"BACKUP DATABASE {sql.database} TO 'local://{tmp_path}/full' CHECKSUM = TRUE")
    sql("DELETE FROM t WHERE n = 1")
    sql("UPDATE t SET n = 9, body = 'changed' WHERE n = 2")
    changed = sql(ROWS)
    sql(f"BACKUP DATABASE {sql.database} TO 'local://{tmp_path}/increment' LAST_BACKUP = {backup_ts}")

    sql(f"DROP DATABASE {sql.database}")
    for name, expected in [("full", full), ("increment", changed)]:
        sql(f"RESTORE DATABASE {sql.database} FROM 'local://{tmp_path}/{name}' CHECKSUM = TRUE")
        sql(f"USE {sql.database}")
        assert sql(ROWS) == expected
        sql("ADMIN CHECK TABLE t")


def test_files_in_tikv_format_are_rejected(sql: Sql, tmp_path: Path) -> None:
    sql("CREATE TABLE t (id INT PRIMARY KEY)")
    sql("INSERT INTO t VALUES (1)")
    sql(f"BACKUP DATABASE {sql.database} TO 'local://{tmp_path}'")
    [file] = tmp_path.glob("*.sst")
    file.write_bytes(bytes(100) + ROCKSDB_MAGIC)
    sql("DROP TABLE t")
    with pytest.raises(pymysql.MySQLError, match="ferrite ctl migrate"):
        sql(f"RESTORE DATABASE {sql.database} FROM 'local://{tmp_path}'")
