"""PD, three stores and two cache proxies in separate processes. FERRITE and CACHE_PROXY name the binaries."""

import json
import os
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

import redis

TIMEOUT = 180
STORES = 3


def wait_until(what: str, condition: Callable[[], object]) -> None:
    """Polls `condition`. A lost connection or an error reply counts as false."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            if condition():
                return
        except redis.RedisError:
            pass
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


def free_ports(count: int) -> list[int]:
    """Returns ports below the ephemeral range, so that no outgoing connection takes one while its server is down."""
    ports = []
    for port in range(12000 + os.getpid() % 100 * 100, 32000):
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
        if len(ports) == count:
            break
    return ports


class Process:
    """A process that can be killed and started again. Its output goes to a log file."""

    def __init__(self, args: list[str], log: Path, env: dict[str, str] | None = None) -> None:
        self.args, self.log, self.env = args, log, os.environ | (env or {})
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.child = subprocess.Popen(self.args, env=self.env, stdout=log, stderr=log, start_new_session=True)

    def restart_if_ended(self) -> None:
        if self.child.poll() is not None:
            self.start()

    def kill(self) -> None:
        if self.child.poll() is None:
            os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()


class Cluster:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: list[Process] = []
        pd, *ports = free_ports(1 + STORES + 2)
        self.pd = f"127.0.0.1:{pd}"
        self.store_addresses = [f"127.0.0.1:{port}" for port in ports[:STORES]]
        self.ports = ports[STORES:]

    def start(self) -> None:
        self.server("pd", "--role", "pd", "--pd-addr", self.pd)
        self.stores = {
            address: self.server(f"store{number}", "--role", "store", "--join", self.pd, "--addr", address)
            for number, address in enumerate(self.store_addresses)
        }
        wait_until("every region has three replicas", self.is_replicated)
        self.proxies = [self.proxy(port) for port in self.ports]
        for port in self.ports:
            wait_until("a proxy serves", lambda port=port: redis.Redis(port=port).exists("none") == 0)

    def stop(self) -> None:
        for process in self.processes:
            process.kill()

    def spawn(self, name: str, args: list[str], env: dict[str, str] | None = None) -> Process:
        self.processes.append(Process(args, self.directory / f"{name}.log", env))
        return self.processes[-1]

    def server(self, name: str, *flags: str) -> Process:
        common = ["server", "--log-level", "warn", "--status-addr", "", "--data-dir", str(self.directory / name)]
        return self.spawn(name, [os.environ["FERRITE"], *common, *flags])

    def proxy(self, port: int) -> Process:
        config = self.directory / f"proxy{port}.toml"
        config.write_text(
            f'[[pools]]\nname = "jobs"\nlisten = "127.0.0.1:{port}"\nbackend = "ferrite"\nservers = ["{self.pd}"]\n'
            'ferrite-prefix = "jobs:"\ntimeout-request = "30s"\n'
        )
        return self.spawn(f"proxy{port}", [os.environ["CACHE_PROXY"], "serve", "--config", str(config)])

    def api(self, path: str) -> dict:
        with urllib.request.urlopen(f"http://{self.pd}/pd/api/v1/{path}", timeout=30) as response:
            return json.load(response)

    def is_replicated(self) -> bool:
        try:
            regions = self.api("regions")["regions"]
        except OSError:
            return False
        voters = [[peer for peer in region["peers"] if peer["role_name"] == "Voter"] for region in regions or []]
        return bool(voters) and all(len(peers) == STORES for peers in voters)

    def leader(self) -> Process:
        """Returns the store that leads the last region, which has the pool's keys."""
        store = self.api("regions")["regions"][-1]["leader"]["store_id"]
        return self.stores[self.api(f"store/{store}")["store"]["address"]]
