"""What TiDB derives from the execution details of responses: runtime statistics, the slow log and request units."""

import json
import re
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import Sql, wait_until

ROW_BYTES = 2_000_000
POINT_READS = ["id = 1", "id IN (1, 2)"]


@pytest.fixture
def photos(sql: Sql) -> Sql:
    sql("CREATE TABLE photos (id INT PRIMARY KEY, image LONGBLOB)")
    sql(f"INSERT INTO photos VALUES (1, REPEAT('p', {ROW_BYTES}))")
    return sql


def execution_info(sql: Sql, statement: str) -> str:
    return " ".join(row[5] for row in sql(f"EXPLAIN ANALYZE {statement}"))


@pytest.mark.parametrize("condition", [*POINT_READS, "id BETWEEN 1 AND 9"])
def test_explain_analyze_shows_what_a_read_cost_the_store(photos: Sql, condition: str) -> None:
    info = execution_info(photos, f"SELECT LENGTH(image) FROM photos WHERE {condition}")
    assert re.search(r"total_process_time: [\d.]+", info), info
    assert "total_process_keys: 1," in info, info
    assert int(re.findall(r"total_process_keys_size: (\d+)", info)[0]) >= ROW_BYTES


def test_the_slow_log_has_the_store_times_of_gets_and_commits(photos: Sql) -> None:
    photos("SET tidb_slow_log_threshold = 0")
    photos("SELECT LENGTH(image) FROM photos WHERE id = 1")
    photos("INSERT INTO photos VALUES (2, 'p')")
    photos("SET tidb_slow_log_threshold = DEFAULT")

    def logged(columns: str, start: str) -> tuple:
        query = f"SELECT {columns} FROM information_schema.slow_query WHERE db = DATABASE() AND query LIKE '{start}%'"
        wait_until(lambda: photos(query), "the slow log")
        return photos(query)[-1]

    [plan] = logged("plan", "SELECT LENGTH")
    assert "total_process_time" in plan and "total_process_keys: 1," in plan, plan
    [plan] = logged("plan", "INSERT INTO photos VALUES (2")
    for stage in ["persist_log: {total", "sync_log", "commit_log", "apply: {total"]:
        assert re.search(re.escape(stage) + r": ?(?!0s)\d", plan), f"{stage} in {plan}"


@pytest.mark.parametrize("condition", POINT_READS)
def test_point_reads_cost_request_units(photos: Sql, condition: str) -> None:
    photos(f"SELECT LENGTH(image) FROM photos WHERE {condition}")
    # Reading 64 KiB costs one unit.
    assert json.loads(photos.value("SELECT @@tidb_last_query_info"))["ru_consumption"] >= ROW_BYTES // 2**16


def test_a_busy_store_prefers_the_group_with_the_higher_priority(sql: Sql) -> None:
    sql("CREATE TABLE t (id INT PRIMARY KEY, padding BLOB)")
    sql.insert("t", [(n, "x" * 1000) for n in range(2000)])
    threads = int(sql.value("SELECT MAX(value + 0) FROM information_schema.cluster_hardware WHERE name = 'cpu-logical-cores'"))
    priorities = ["HIGH", "LOW"]
    for priority in priorities:
        sql(f"CREATE RESOURCE GROUP group_{priority} RU_PER_SEC = 1000000 PRIORITY = {priority} BURSTABLE")
    # Either group alone keeps all threads of the read pool busy.
    connections = [(priority, sql.another()) for priority in priorities * 4 * threads]
    finished: list[str] = []
    start = threading.Barrier(len(connections))

    def query_until_done(priority: str, connection: Sql) -> None:
        connection(f"SET RESOURCE GROUP group_{priority}")
        start.wait(60)
        while len(finished) < 4 * len(connections):
            connection("SELECT id FROM t WHERE SHA2(CONCAT(padding, padding, padding, padding), 512) = ''")
            finished.append(priority)
        connection.close()

    with ThreadPoolExecutor(len(connections)) as pool:
        list(pool.map(query_until_done, *zip(*connections, strict=True)))
    for priority in priorities:
        sql(f"DROP RESOURCE GROUP group_{priority}")
    counts = Counter(finished[: 4 * len(connections)])
    assert counts["HIGH"] > 2 * counts["LOW"], counts
