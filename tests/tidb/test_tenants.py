"""Runs a second TiDB on a cluster of its own, with a certificate that has grants for its own keys and no admin role."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pymysql
import pytest
from conftest import BOOT_SECONDS, free_ports, running, tidb_command
from harness import Sql, wait_until

ETCD_PREFIXES = ["/tidb/", "tidb/", "/topology/", "/global/config/", "resource_group/"]
GRANT = ["grants", "add", "tidb", "write", "--prefix=m", "--prefix=t", *(f"--etcd-prefix={prefix}" for prefix in ETCD_PREFIXES)]


@dataclass
class Tenant:
    """A node with TLS, and the SQL port of its tenant."""

    directory: Path
    pd: str
    port: int

    def tls_flags(self, name: str) -> list[str]:
        files = {"ca": "ca.pem", "cert": f"{name}.pem", "key": f"{name}.key"}
        return [f"--{flag}-path={self.directory / file}" for flag, file in files.items()]

    def ctl(self, *args: str) -> bool:
        command = [os.environ["FERRITE"], "ctl", f"--pd-addr={self.pd}", *self.tls_flags("admin"), *args]
        return subprocess.run(command, check=False).returncode == 0


@pytest.fixture(scope="module")
def tenant(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tenant]:
    directory, ferrite = tmp_path_factory.mktemp("tenant"), os.environ["FERRITE"]
    pd_port, store_port, port, status_port = free_ports(4)
    tenant = Tenant(directory, f"127.0.0.1:{pd_port}", port)
    subprocess.run([ferrite, "ctl", "security", "certificates", f"--dir={directory}", "db", "admin", "tidb"], check=True)
    (directory / "ferrite.toml").write_text("[security]\npeer-allowed-cn = ['db']\nadmin-allowed-cn = ['admin']\n")
    (directory / "tidb.toml").write_text(
        "[security]\ncluster-ssl-ca = 'ca.pem'\ncluster-ssl-cert = 'tidb.pem'\ncluster-ssl-key = 'tidb.key'\n"
    )
    server = [ferrite, "server", "--config=ferrite.toml", "--data-dir=data", *tenant.tls_flags("db")]
    server += [f"--pd-addr={tenant.pd}", f"--addr=127.0.0.1:{store_port}", "--status-addr="]
    with ExitStack() as stack:
        log = stack.enter_context((directory / "log").open("w"))
        stack.enter_context(running(server, cwd=directory, stdout=log, stderr=log))
        wait_until(lambda: tenant.ctl("--timeout=60s", "region"), "Ferrite to start")
        wait_until(lambda: tenant.ctl(*GRANT), "the grant")
        command = [*tidb_command(directory, tenant.pd, port, status_port), "-config=tidb.toml"]
        tidb = stack.enter_context(running(command, cwd=directory, stdout=log, stderr=log))

        def accepts_sql() -> bool:
            assert tidb.poll() is None, f"TiDB exited; see {log.name}"
            try:
                Sql(port).close()
            except pymysql.OperationalError:
                return False
            return True

        wait_until(accepts_sql, f"TiDB to start; see {log.name}", BOOT_SECONDS)
        yield tenant


def test_statements_work_under_a_grant(tenant: Tenant) -> None:
    sql = Sql(tenant.port, "test")
    sql("SET GLOBAL tidb_enable_dist_task = OFF")
    sql("SET GLOBAL tidb_ddl_enable_fast_reorg = OFF")
    sql("CREATE TABLE orders (id INT PRIMARY KEY, city INT)")
    sql.insert("orders", [(number, number % 7) for number in range(1000)])
    sql("SPLIT TABLE orders BY (500)")
    sql("ALTER TABLE orders ADD INDEX (city)")
    sql("BEGIN PESSIMISTIC")
    sql("UPDATE orders SET city = 9 WHERE id IN (1, 999)")
    sql("COMMIT")
    sql("ANALYZE TABLE orders")
    sql("ADMIN CHECK TABLE orders")
    assert sql.value("SELECT COUNT(*) FROM orders WHERE city = 9") == 2
    sql("TRUNCATE TABLE orders")
    sql("RENAME TABLE orders TO old_orders")
    sql("DROP TABLE old_orders")
    sql("CREATE DATABASE other")
    sql("CREATE TABLE other.counters (id INT PRIMARY KEY AUTO_INCREMENT) AUTO_ID_CACHE 1")
    sql("INSERT INTO other.counters VALUES ()")
    with pytest.raises(pymysql.MySQLError, match="admin-allowed-cn"):
        sql("ALTER TABLE other.counters ATTRIBUTES 'merge_option=deny'")
    sql("DROP DATABASE other")


def test_ddl_jobs_are_listed_and_continue_after_a_rejected_flashback(tenant: Tenant) -> None:
    sql = Sql(tenant.port, "test")
    sql("BEGIN")
    before = sql.value("SELECT @@tidb_current_ts")
    sql("COMMIT")
    # TiDB requires this row, which its GC writes only after a minute.
    sql("INSERT IGNORE INTO mysql.tidb VALUES ('tikv_gc_safe_point', '20200101-00:00:00.000 +0000', '')")
    with pytest.raises(pymysql.MySQLError, match=r"403|permission denied"):
        sql(f"FLASHBACK CLUSTER TO TSO {before}")
    sql("CREATE TABLE after_flashback (id INT PRIMARY KEY)")
    assert "after_flashback" in str(sql("ADMIN SHOW DDL JOBS"))


def test_a_revocation_stops_a_running_tidb(tenant: Tenant) -> None:
    sql = Sql(tenant.port, "test")
    sql("CREATE TABLE kept (id INT PRIMARY KEY)")
    assert sql("SELECT * FROM kept") == []
    assert tenant.ctl("grants", "remove", "tidb")
    with pytest.raises(pymysql.MySQLError, match="permission denied"):
        sql("SELECT * FROM kept")
    assert tenant.ctl(*GRANT)
    assert sql("SELECT * FROM kept") == []
