"""Runs the images that xtask has built, with runc, on a bridge in the test's own network namespace.

Every container has a read-only root and no capabilities, and its command is process 1.
"""

import dataclasses
import itertools
import json
import os
import pathlib
import secrets
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar

# The test's own address on the bridge.
ADDRESS = "10.77.0.1"
BRIDGE = "containers"
TIMEOUT = 300
# What container engines use for an image without this variable.
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

T = TypeVar("T")


def run(*command: object, **options: Any) -> str:
    """Returns the output of a command that must succeed."""
    result = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False, **options)
    if result.returncode != 0:
        raise AssertionError(f"{command} exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout


def eventually(what: str, attempt: Callable[[], T]) -> T:
    """Repeats `attempt` until it returns a true value."""
    deadline = time.monotonic() + TIMEOUT
    while not (value := attempt()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.5)
    return value


class Image:
    """The files and the configuration of an image in buildah's storage."""

    def __init__(self, name: str) -> None:
        self.config = json.loads(run("buildah", "inspect", "--type", "image", name))["OCIv1"]["config"]
        self.root = pathlib.Path(run("buildah", "mount", run("buildah", "from", "--pull-never", name).strip()).strip())


@dataclasses.dataclass
class Mount:
    source: pathlib.Path
    is_writable: bool


@dataclasses.dataclass
class Settings:
    command: list[str]
    # In addition to those of the image.
    env: dict[str, str]
    # By their paths in the container.
    mounts: dict[str, Mount]
    # UID:GID.
    user: str
    groups: list[int]
    memory_bytes: int


class Network:
    """A network namespace with an address on the bridge."""

    def __init__(self, address: str) -> None:
        self.address, self.holder = address, subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        pid = self.holder.pid
        self.path = f"/proc/{pid}/ns/net"
        eventually("the namespace exists", lambda: os.readlink(self.path) != os.readlink("/proc/self/ns/net"))
        run("ip", "link", "add", f"veth{pid}", "master", BRIDGE, "up", "type", "veth", "peer", "eth0", "netns", pid)
        commands = f"link set lo up\nlink set eth0 up\naddress add {address}/24 dev eth0\n"
        run("nsenter", f"--net={self.path}", "ip", "-batch", "-", input=commands)

    def remove(self) -> None:
        self.holder.kill()
        self.holder.wait()


class Container(subprocess.Popen[bytes]):
    """A `runc run`. It has the exit code of the container's process 1, and signals go to that process."""

    def __init__(self, bundle: pathlib.Path, log: pathlib.Path) -> None:
        self.name, self.log, self.runc = bundle.name, log, ["runc", "--root", str(bundle.parent / "runc")]
        with log.open("a") as output:
            command = [*self.runc, "run", "--bundle", bundle, "--pid-file", bundle / "pid", self.name]
            super().__init__(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        eventually("the container has started", lambda: (bundle / "pid").exists() or self.poll() is not None)

    def exec(self, *command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run([*self.runc, "exec", self.name, *command], input=stdin, capture_output=True, text=True, check=False)

    def send_signal(self, sig: int) -> None:
        # This fails if the container has already exited.
        subprocess.run([*self.runc, "kill", self.name, str(int(sig))], capture_output=True, check=False)


class Runtime:
    """Creates networks and containers, and resolves names for them and for the test."""

    def __init__(self, directory: pathlib.Path) -> None:
        assert os.getpid() == 1, "run `cargo xtask test --image` or `--helm`, which create the namespaces"
        self.directory, self.lock, self.is_stopped = directory, threading.Lock(), False
        self.containers: list[Container] = []
        self.networks: list[Network] = []
        self.hosts: dict[str, str] = {}
        self.addresses = (f"10.77.0.{n}" for n in itertools.count(10))
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", BRIDGE, "address", "02:00:00:00:00:01", "up", "type", "bridge")
        run("ip", "address", "add", f"{ADDRESS}/24", "dev", BRIDGE)
        self.publish("localhost", "127.0.0.1")
        run("mount", "--bind", directory / "hosts", "/etc/hosts")
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            del os.environ[name]

    def publish(self, name: str, address: str) -> None:
        """Adds or changes a host name. The file is overwritten in place, so that no lookup sees it empty."""
        with self.lock:
            self.hosts[name] = address
            text = "".join(f"{address:<16}{name}\n" for name, address in self.hosts.items())
            file = os.open(self.directory / "hosts", os.O_WRONLY | os.O_CREAT, 0o644)
            os.write(file, text.encode())
            os.close(file)

    def create_network(self) -> Network:
        with self.lock:
            self.networks.append(Network(next(self.addresses)))
            return self.networks[-1]

    def start(self, image: Image, network: Network, settings: Settings, log: pathlib.Path) -> Container:
        """Starts a container, and appends its output to `log`."""
        # The name is also that of the container's cgroup, which other test runs can see.
        bundle = self.directory / f"ferrite-test-{secrets.token_hex(6)}"
        bundle.mkdir()
        # Without a name server, the lookup of a name that is not published fails.
        (bundle / "resolv.conf").touch()
        names = {"/etc/hosts": Mount(self.directory / "hosts", False), "/etc/resolv.conf": Mount(bundle / "resolv.conf", False)}
        settings = dataclasses.replace(settings, mounts=names | settings.mounts)
        (bundle / "config.json").write_text(json.dumps(specification(image, network, settings)))
        # Containers share the image's root, in which runc creates their mount points.
        with self.lock:
            assert not self.is_stopped
            self.containers.append(Container(bundle, log))
            return self.containers[-1]

    def stop(self) -> None:
        """Kills all containers, and waits until runc has removed their cgroups."""
        with self.lock:
            self.is_stopped = True
        for container in self.containers:
            if container.poll() is None:
                container.send_signal(signal.SIGKILL)
                container.wait(TIMEOUT)
        for network in self.networks:
            network.remove()


def specification(image: Image, network: Network, settings: Settings) -> dict[str, Any]:
    """Returns the container's configuration in the format of the OCI runtime specification."""
    uid, gid = map(int, settings.user.split(":"))
    env = {"PATH": PATH} | dict(variable.split("=", 1) for variable in image.config["Env"]) | settings.env
    mounts = [
        {"destination": "/proc", "type": "proc", "source": "proc"},
        {"destination": "/dev", "type": "tmpfs", "source": "tmpfs", "options": ["mode=755"]},
        {"destination": "/dev/pts", "type": "devpts", "source": "devpts", "options": ["newinstance"]},
        {"destination": "/sys", "type": "sysfs", "source": "sysfs", "options": ["ro"]},
        {"destination": "/sys/fs/cgroup", "type": "cgroup", "source": "cgroup", "options": ["ro"]},
    ]
    for path, mount in settings.mounts.items():
        options = ["bind", "rw" if mount.is_writable else "ro"]
        mounts.append({"destination": path, "type": "bind", "source": str(mount.source), "options": options})
    namespaces = [{"type": kind} for kind in ("pid", "mount", "ipc", "uts", "cgroup")]
    return {
        "ociVersion": "1.0.2",
        "root": {"path": str(image.root), "readonly": True},
        "mounts": mounts,
        "process": {
            "args": settings.command,
            "env": [f"{name}={value}" for name, value in env.items()],
            "cwd": image.config["WorkingDir"],
            "user": {"uid": uid, "gid": gid, "additionalGids": settings.groups},
            "capabilities": {},
            "noNewPrivileges": True,
        },
        "linux": {
            "namespaces": [*namespaces, {"type": "network", "path": network.path}],
            "resources": {"memory": {"limit": settings.memory_bytes}},
        },
    }
