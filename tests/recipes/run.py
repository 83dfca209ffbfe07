"""Runs the applications of README.md for two tenants behind HAProxy, kills each node in turn, and checks the data.

The sandbox of that page ends all processes, and keeps their logs after a failure.
"""

import os
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import ferrite_client

NODES = {"db-1": "10.0.1.1", "db-2": "10.0.1.2", "db-3": "10.0.1.3"}
BALANCER = "db.example.com:2370"
TENANTS = ["shop", "blog"]
PROGRAMS = {"python": ["python3", "-u", "app.py"], "go": ["./app"], "curl": ["bash", "app.sh"]}
TIMEOUT_SECONDS = 90
CONFIG = """
[server]
api-version = "v2"
data-dir = "{name}"
addr = "{ip}:20160"
advertise-addr = "{name}:20160"
status-addr = "{ip}:20180"
entry-addr = "{ip}:2370"

[pd]
addr = "{ip}:2379"
advertise-addr = "{name}:2379"

[security]
ca-path = "certificates/ca.pem"
cert-path = "certificates/{name}.pem"
key-path = "certificates/{name}.key"
peer-allowed-cn = ["db-1", "db-2", "db-3"]
admin-allowed-cn = ["admin"]
"""


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.3)


def tls_files(name: str) -> dict[str, str]:
    return {"ca": "certificates/ca.pem", "cert": f"certificates/{name}.pem", "key": f"certificates/{name}.key"}


def environment(name: str) -> dict[str, str]:
    files = {f"FERRITE_{kind.upper()}_PATH": path for kind, path in tls_files(name).items()}
    return {**os.environ, **files, "FERRITE_PD_ADDR": BALANCER, "APP_ENTRY_ADDR": BALANCER, "APP_KEYSPACE": name}


def administer(line: str) -> None:
    command = ["ferrite", "ctl", "--timeout", "20s", *line.split()]
    with open("ctl.log", "a") as log:
        wait_until(f"`{line}` succeeds", lambda: subprocess.call(command, env=environment("admin"), stdout=log, stderr=log) == 0)


class Process:
    def __init__(self, name: str, command: list[str], env: dict[str, str] | None = None) -> None:
        self.name = name
        with open(f"{name}.out", "a") as output, open(f"{name}.log", "a") as log:
            self.child = subprocess.Popen(command, env=env, stdout=output, stderr=log, start_new_session=True)

    def kill(self) -> None:
        assert self.child.poll() is None, f"{self.name} has exited by itself"
        os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()

    def output(self) -> str:
        return Path(f"{self.name}.out").read_text()

    def outcomes(self) -> dict[str, str]:
        """Returns "done", "rejected" or "unknown" for each write that it has tried."""
        outcomes, last = {}, ""
        for line in self.output().splitlines():
            if line.startswith("trying "):
                last = line.removeprefix("trying ")
                outcomes[last] = "unknown"
            elif line in ("done", "rejected"):
                outcomes[last] = line
        return outcomes


class Tenant:
    """A keyspace with each role in each language. All tenants use the same keys for their queue, lock and report."""

    def __init__(self, name: str) -> None:
        self.name = name
        administer(f"keyspace create {name}")
        administer(f"grants add {name} write --keyspace {name}")
        # A job, its result, the lock and the report then lie in different regions.
        administer(f"region --txn --keyspace {name} --split-at lock --split-at report --split-at result")
        self.db = ferrite_client.open(BALANCER, text=True, keyspace=name, deadline=TIMEOUT_SECONDS, **tls_files(name))
        self.helpers: list[Process] = []
        self.producers = [self.start("produce", language) for language in PROGRAMS]
        self.workers = [self.start("work", language) for language in PROGRAMS]
        self.reporters = [self.start("report", language) for language in PROGRAMS]

    def start(self, role: str, language: str) -> Process:
        name = f"{self.name}-{language}"
        return Process(f"{name}-{role}", [*PROGRAMS[language], role, name], environment(self.name))

    def overtake(self) -> None:
        """Does the work of the processes that stall on purpose, until each has noticed."""
        for role, stalled in ("work", self.workers), ("report", self.reporters):
            helper = Process(f"{self.name}-helper-{role}", [*PROGRAMS["python"], role, "helper"], environment(self.name))
            for process in stalled:
                wait_until(f"{process.name} is overtaken", lambda process=process: "overtaken" in process.output())
            helper.kill()
            self.helpers.append(helper)

    def progress(self) -> dict[str, int]:
        counts = {it.name: it.output().count("done\n") for it in self.producers + self.reporters}
        return counts | {f"{self.name}-{it}-work": int(self.db.get(f"total/{it}") or 0) for it in PROGRAMS}

    def finish(self) -> None:
        wait_until("the queue is empty", lambda: not list(self.db.scan("jobs/due/", limit=1)))
        for process in self.workers:
            process.kill()

    def check(self) -> None:
        data = dict(self.db.scan())
        results = {key.removeprefix("result/"): count for key, count in data.items() if key.startswith("result/")}
        repeated = {job: count for job, count in results.items() if count != "1"}
        assert not repeated, f"results were committed more than once: {repeated}"
        assert not any(key.startswith("jobs/failed/") for key in data), "a job was set aside"
        totals = {it: int(data[f"total/{it}"]) for it in PROGRAMS}
        assert sum(totals.values()) == len(results), f"{totals} for {len(results)} results"
        print(f"{self.name}: jobs finished by {totals}; submitted {compare(self.producers, set(results))}")

        tokens = data["report"].split()
        assert tokens == sorted(set(tokens), key=int), f"the fencing tokens are out of order: {tokens}"
        print(f"{self.name}: reports {compare(self.reporters + self.helpers, set(tokens))}")

    def check_excluded_from(self, other: "Tenant") -> None:
        command = ["bash", "-c", """source ./database.sh; kv get '{"key": "report"}'"""]
        env = environment(self.name) | {"APP_KEYSPACE": other.name}
        read = subprocess.run(command, env=env, check=False, capture_output=True, text=True)
        assert read.returncode == 2 and '"denied"' in read.stderr, read


def compare(writers: list[Process], committed: set[str]) -> dict[str, int]:
    """Checks that the data agrees with what the writers were told, and counts their outcomes."""
    writes: dict[str, set[str]] = {"done": set(), "rejected": set(), "unknown": set()}
    for writer in writers:
        for write, outcome in writer.outcomes().items():
            writes[outcome].add(write)
    lost, unexpected = writes["done"] - committed, committed - writes["done"] - writes["unknown"]
    assert not lost and not unexpected, f"acknowledged but lost: {lost}; committed but rejected or never sent: {unexpected}"
    return {outcome: len(names) for outcome, names in writes.items()}


def start_node(name: str) -> Process:
    Path(f"{name}.toml").write_text(CONFIG.format(name=name, ip=NODES[name]))
    members = ",".join(f"{node}={node}:2379" for node in NODES)
    return Process(name, ["ferrite", "server", "--config", f"{name}.toml", "--initial-cluster", members])


def wait_for_progress(tenants: list[Tenant]) -> None:
    """Waits for two commits of every process, because the first may have been under way."""
    for tenant, before in [(tenant, tenant.progress()) for tenant in tenants]:
        for name, count in before.items():
            wait_until(f"{name} continues", lambda tenant=tenant, name=name, count=count: tenant.progress()[name] >= count + 2)


def main() -> None:
    names = [f"{node}=db.example.com" for node in NODES]
    subprocess.run(["ferrite", "ctl", "security", "certificates", *names, "admin", *TENANTS], check=True, capture_output=True)
    nodes = {name: start_node(name) for name in NODES}
    balancer = Process("haproxy", ["haproxy", "-db", "-f", "haproxy.cfg"])
    administer("placement rule check --strict")
    tenants = [Tenant(name) for name in TENANTS]
    for tenant in tenants:
        tenant.overtake()
    for name in NODES:
        administer(f"safe-to-stop {name} --wait 60s")
        nodes[name].kill()
        killed = time.monotonic()
        wait_for_progress(tenants)
        print(f"every process has committed twice within {time.monotonic() - killed:.0f} s of the kill of {name}")
        nodes[name] = start_node(name)
    for tenant in tenants:
        for process in tenant.producers + tenant.reporters:
            process.kill()
    for tenant in tenants:
        tenant.finish()
        tenant.check()
    tenants[0].check_excluded_from(tenants[1])
    for process in [balancer, *nodes.values()]:
        process.kill()


main()
