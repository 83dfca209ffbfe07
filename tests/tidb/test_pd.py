"""The statements that TiDB implements with PD's APIs."""

import time

from harness import Cluster, Sql, wait_until


def test_resource_groups_are_created_altered_and_dropped(sql: Sql) -> None:
    groups = "SELECT name, ru_per_sec, priority FROM information_schema.resource_groups ORDER BY name"
    default = ("default", "UNLIMITED", "MEDIUM")
    sql("CREATE RESOURCE GROUP batch RU_PER_SEC = 100")
    sql("ALTER RESOURCE GROUP batch RU_PER_SEC = 200 PRIORITY = LOW")
    assert sql(groups) == [("batch", "200", "LOW"), default]
    sql("DROP RESOURCE GROUP batch")
    assert sql(groups) == [default]


def test_a_resource_group_limits_throughput(sql: Sql) -> None:
    sql("CREATE TABLE t (id INT PRIMARY KEY, padding BLOB)")
    sql("CREATE RESOURCE GROUP slow RU_PER_SEC = 200")
    sql("SET RESOURCE GROUP slow")
    start = time.monotonic()
    # Writing 1 KiB costs 1 RU per replica, so these rows cost at least 2,400 RU.
    for n in range(40):
        sql(f"INSERT INTO t VALUES ({n}, REPEAT('x', 20 * 1024))")
    assert time.monotonic() - start > 8
    sql("SET RESOURCE GROUP `default`")
    sql("DROP RESOURCE GROUP slow")


def test_a_placement_policy_sets_the_replica_count(cluster: Cluster, sql: Sql) -> None:
    sql("CREATE PLACEMENT POLICY pair FOLLOWERS = 1")
    sql("CREATE TABLE t (id INT PRIMARY KEY) PLACEMENT POLICY = pair")
    table = sql.value("SELECT tidb_table_id FROM information_schema.tables WHERE table_schema = DATABASE()")

    def has_replicas(count: int) -> bool:
        regions = [cluster.pd_get(f"region/id/{row[0]}") for row in sql("SHOW TABLE t REGIONS")]
        return all(region and len(region["peers"]) == count for region in regions)

    wait_until(lambda: has_replicas(2), "two replicas")
    wait_until(lambda: sql("SHOW PLACEMENT FOR TABLE t")[0][2] == "SCHEDULED", "TiDB to report the placement")
    sql("ALTER TABLE t PLACEMENT POLICY = DEFAULT")
    assert cluster.pd_get(f"config/placement-rule/TiDB_DDL_{table}")["rules"] == []
    wait_until(lambda: has_replicas(3), "three replicas")


def test_table_attributes_follow_the_table(sql: Sql) -> None:
    attributes = f"SELECT id, attributes FROM information_schema.attributes WHERE id LIKE 'schema/{sql.database}/%'"
    sql("CREATE TABLE t (id INT)")
    sql("ALTER TABLE t ATTRIBUTES 'merge_option=deny'")
    sql("RENAME TABLE t TO u")
    assert sql(attributes) == [(f"schema/{sql.database}/u", '"merge_option=deny"')]
    sql("ALTER TABLE u ATTRIBUTES DEFAULT")
    assert sql(attributes) == []


def test_reads_at_the_external_timestamp(sql: Sql) -> None:
    sql("CREATE TABLE t (id INT)")
    sql("INSERT INTO t VALUES (1)")
    sql("BEGIN")
    sql("SET GLOBAL tidb_external_ts = @@tidb_current_ts")
    sql("COMMIT")
    sql("INSERT INTO t VALUES (2)")
    sql("SET tidb_enable_external_ts_read = ON")
    assert sql("SELECT * FROM t") == [(1,)]


def test_system_tables_list_the_cluster(sql: Sql) -> None:
    nodes = sql("SELECT type, COUNT(*) FROM information_schema.cluster_info GROUP BY type")
    assert dict(nodes) == {"tidb": 1, "pd": 3, "tikv": 3}
    assert sql("SELECT store_state_name FROM information_schema.tikv_store_status") == [("Up",)] * 3


def resolved_time(sql: Sql) -> str:
    """Returns the current time, once TiDB knows that the resolved timestamp has passed it."""
    sql("DO SLEEP(0.1)")
    now = sql.value("SELECT NOW(3)")
    wait_until(lambda: sql.value("SELECT TIDB_BOUNDED_STALENESS(NOW() - INTERVAL 1 HOUR, NOW(3))") > now, "the resolved timestamp")
    return str(now)


def test_bounded_staleness_reads_recent_rows(sql: Sql) -> None:
    sql("CREATE TABLE t (id INT)")
    sql("INSERT INTO t VALUES (1)")
    resolved_time(sql)
    assert sql("SELECT * FROM t AS OF TIMESTAMP TIDB_BOUNDED_STALENESS(NOW() - INTERVAL 5 MINUTE, NOW(3))") == [(1,)]


def test_flashback_cluster_restores_rows_and_schema(cluster: Cluster, sql: Sql) -> None:
    wait_until(lambda: sql("SELECT 1 FROM mysql.tidb WHERE variable_name = 'tikv_gc_safe_point'"), "TiDB's first GC round")
    sql("CREATE TABLE t (id INT PRIMARY KEY, v INT, padding TEXT, KEY by_v (v))")
    sql("CREATE TABLE dropped (id INT)")
    sql("SPLIT TABLE t BY (100), (200)")
    rows = [(n, n % 7, "x" * 2 * n) for n in range(300)]
    sql.insert("t", rows)
    sql("INSERT INTO dropped VALUES (1)")
    merge_limit = cluster.pd_get("config/schedule")["merge-schedule-limit"]
    # TiDB's setting stays off after a flashback.
    ttl_jobs = sql.value("SELECT @@global.tidb_ttl_job_enable")
    target = resolved_time(sql)

    sql("UPDATE t SET v = v + 1, padding = '' WHERE id % 2 = 0")
    sql("DELETE FROM t WHERE id % 3 = 0")
    sql("INSERT INTO t VALUES (1000, 1, 'new')")
    sql("ALTER TABLE t ADD COLUMN added INT")
    sql("DROP TABLE dropped")
    sql("CREATE TABLE created (id INT)")
    sql(f"FLASHBACK CLUSTER TO TIMESTAMP '{target}'")

    assert sql("SHOW TABLES") == [("dropped",), ("t",)]
    assert sql("SELECT * FROM t ORDER BY id") == rows
    assert sql("SELECT * FROM dropped") == [(1,)]
    sql("ADMIN CHECK TABLE t")
    assert sql("SELECT @@global.tidb_gc_enable, @@global.tidb_super_read_only") == [(1, 0)]
    assert cluster.pd_get("config/schedule")["merge-schedule-limit"] == merge_limit
    sql(f"SET GLOBAL tidb_ttl_job_enable = {ttl_jobs}")
    sql("INSERT INTO t VALUES (1000, 1, 'after')")
    sql("CREATE TABLE created (id INT)")
    resolved_time(sql)
