"""Runs the image as docs/operate/container.md describes. Clients connect from outside the container's network namespace."""

import json
import os
import pathlib
import secrets
import subprocess
import tempfile
import tomllib
import unittest
from collections.abc import Mapping, Sequence

from containers import (
    TIMEOUT,
    Container,
    Image,
    Mount,
    Network,
    Runtime,
    Settings,
    eventually,
    run,
)

ROOT = pathlib.Path(__file__).resolve().parents[2]
CONFIG = "/etc/ferrite/ferrite.toml"
INSECURE = {"FERRITE_ALLOW_INSECURE": "1"}
SERVICES = ["ferrite-build-cache", "ferrite-cache-proxy", "ferrite-thumbnails"]


def ctl(address: str, *arguments: object) -> str:
    return run("ferrite", "ctl", "--pd-addr", address, "--timeout", "60s", *arguments)


def probe(address: str) -> int:
    """Returns curl's exit code for the readiness probe: 0 if the node is ready, and 7 if it refuses the connection."""
    return subprocess.run(["curl", "--fail", f"http://{address}:20180/ready"], capture_output=True, check=False).returncode


class ImageTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cls.runtime = Runtime(pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory())))
        cls.addClassCleanup(cls.runtime.stop)
        cls.image = Image("ferrite")

    def setUp(self) -> None:
        self.directory = pathlib.Path(tempfile.mkdtemp(dir=self.runtime.directory))
        self.network = self.runtime.create_network()
        self.entry = f"{self.network.address}:2370"

    def test_the_volume_keeps_data_through_a_stop_and_a_kill(self) -> None:
        written = {}
        for stop, exit_code in [(Container.terminate, 0), (Container.kill, 137), (Container.terminate, 0)]:
            # Each container is new, and has a new address.
            network = self.runtime.create_network()
            entry, container = f"{network.address}:2370", self.serve(env=INSECURE, network=network)
            self.assertRegex(container.exec("cat", "/proc/1/status").stdout, r"(?s)^Name:\tferrite\n.*\nUid:\t999\t")
            for _ in range(10):
                key, value = secrets.token_hex(8), secrets.token_hex(1000)
                ctl(entry, "put", "--txn", key, value)
                written[key] = value
            rows = map(json.loads, ctl(entry, "--json", "scan", "--txn").splitlines())
            self.assertEqual({row["key"]: row["value"] for row in rows}, written)
            stop(container)
            self.assertEqual(container.wait(TIMEOUT), exit_code, container.log.read_text())
        self.output("ctl", "offline", "check", "ferrite-data")

    def test_arguments_keep_the_ports_reachable(self) -> None:
        self.serve("server", "--api-version", "v2", env=INSECURE)
        ctl(self.entry, "keyspace", "create", "shop")
        ctl(self.entry, "--keyspace", "shop", "put", "greeting", "hello")
        self.assertEqual(ctl(self.entry, "--keyspace", "shop", "get", "greeting"), "hello")
        self.assertEqual(probe(self.network.address), 0)

    def test_tls_permits_the_addresses(self) -> None:
        files = self.directory / "certificates"
        run("ferrite", "ctl", "security", "certificates", "--dir", files, f"node={self.network.address}", "--client", "app")
        run("chown", "-R", "999", files)
        tls = ["--ca-path", "/run/tls/ca.pem", "--cert-path", "/run/tls/node.pem", "--key-path", "/run/tls/node.key"]
        self.start("server", *tls, mounts={"/run/tls": Mount(files, False)})
        app = ["--ca-path", files / "ca.pem", "--cert-path", files / "app.pem", "--key-path", files / "app.key"]
        node = ["--ca-path", files / "ca.pem", "--cert-path", files / "node.pem", "--key-path", files / "node.key"]
        ctl(self.entry, *node, "grants", "add", "app", "write", "--prefix", "")
        ctl(self.entry, *app, "put", "greeting", "hello")
        self.assertEqual(ctl(self.entry, *app, "get", "greeting"), "hello")

    def test_without_permission_nothing_is_reachable(self) -> None:
        container = self.start()
        self.assertEqual(container.wait(TIMEOUT), 2)
        self.assertIn("FERRITE_ALLOW_INSECURE", container.log.read_text())

        container = self.serve("server")
        self.assertRegex(container.log.read_text(), "listens on loopback.*FERRITE_ALLOW_INSECURE")
        self.assertEqual(container.exec("ferrite", "ctl", "put", "greeting", "hello").returncode, 0)
        self.assertEqual(probe(self.network.address), 7)

    def test_a_command_with_its_own_addresses_or_file_inherits_nothing(self) -> None:
        own = self.directory / "own.toml"
        own.write_text('[server]\napi-version = "v2"\n')
        for arguments, env in [
            (["--addr", "10.0.0.1:20160"], {}),
            (["--pd-addr", "10.0.0.1:2379"], {}),
            (["--config", str(own)], {}),
            ([], {"FERRITE_CONFIG": str(own)}),
        ]:
            with self.subTest(arguments or env):
                command = ["server", "--print-config", "--allow-insecure", *arguments]
                inside = self.output(*command, env=env, mounts={str(own): Mount(own, False)})
                self.assertEqual(inside, run("ferrite", *command, env=os.environ | env))

    def test_arguments_override_a_mounted_file(self) -> None:
        own = self.directory / "own.toml"
        own.write_text('[server]\napi-version = "v1ttl"\nlabels = ["zone=a"]\n')
        text = self.output("server", "--print-config", "--api-version", "v2", mounts={CONFIG: Mount(own, False)})
        server = tomllib.loads(text)["server"]
        self.assertEqual((server["api-version"], server["labels"]), ("v2", ["zone=a"]))

    def test_a_mounted_directory_may_lack_the_file(self) -> None:
        (self.directory / "etc").mkdir()
        text = self.output("server", "--check-config", mounts={"/etc/ferrite": Mount(self.directory / "etc", False)})
        self.assertRegex(text, "listens on loopback.*\nconfiguration is valid")

    def test_pd_and_a_store_can_share_a_network(self) -> None:
        self.start("server", "--role", "pd", "--status-addr", "", env=INSECURE, volume="pd")
        self.serve("server", "--role", "store", "--join", "127.0.0.1:2379", env=INSECURE)
        ctl(self.entry, "put", "greeting", "hello")

    def test_the_compose_file_forms_a_cluster(self) -> None:
        text = run("docker-compose", "--file", ROOT / "packaging/compose.yaml", "config", "--format", "json")
        nodes, entries = [], []
        for name, service in json.loads(text)["services"].items():
            network, [port], [volume] = self.runtime.create_network(), service["ports"], service["volumes"]
            self.assertIn(volume["target"], self.image.config["Volumes"])
            self.runtime.publish(name, network.address)
            entries.append(f"{network.address}:{port['target']}")
            command = service["entrypoint"] + service["command"]
            nodes.append(self.start(*command, entrypoint=[], network=network, volume=volume["source"]))
        ctl(entries[0], "put", "--txn", "greeting", "hello")
        check = ["ferrite", "ctl", "placement", "rule", "check", "--strict"]
        eventually("all replicas are up", lambda: nodes[0].exec(*check).returncode == 0)
        nodes[0].kill()
        for entry in entries[1:]:
            self.assertEqual(ctl(entry, "get", "--txn", "greeting"), "hello")

    def test_the_default_image_has_only_the_server(self) -> None:
        self.assert_has(self.image, ["ferrite"], "server.txt")
        for program in ["/pd-server", "/tikv-server"]:
            self.assertIn("--config-check", self.output("--help", entrypoint=[program]))
        self.output("-c", "dig -v && wget --version && type nslookup && [[ $BASH ]]", entrypoint=["/bin/sh"])

    @unittest.skipUnless(os.environ.get("FERRITE_IMAGE_SERVICES"), "the services are not in the directory of --ferrite")
    def test_the_services_are_available_on_request(self) -> None:
        self.image = Image("ferrite-services")
        self.assert_has(self.image, ["ferrite", *SERVICES], "services.txt")
        for program in SERVICES:
            self.assertIn(program, self.output("--version", entrypoint=[program]))

    def assert_has(self, image: Image, programs: list[str], notices: str) -> None:
        self.assertEqual(sorted(os.listdir(image.root / "usr/local/bin")), programs)
        for name, source in [("LICENSE", "LICENSE"), ("THIRD-PARTY-NOTICES", f"packaging/notices/{notices}")]:
            text = self.output(f"/usr/share/doc/ferrite/{name}", entrypoint=["cat"])
            self.assertIn("Apache License", text)
            self.assertTrue(text == (ROOT / source).read_text(), f"{name} differs from {source}")

    def start(
        self,
        *arguments: str,
        entrypoint: Sequence[str] | None = None,
        env: Mapping[str, str] | None = None,
        mounts: Mapping[str, Mount] | None = None,
        network: Network | None = None,
        volume: str = "data",
    ) -> Container:
        """Starts a container like `docker run`: arguments replace the image's command, and a new volume copies its directory."""
        config, source = self.image.config, self.directory / volume
        [target] = config["Volumes"]
        if not source.exists():
            run("cp", "--archive", f"{self.image.root}{target}", source)
        settings = Settings(
            command=[*(config["Entrypoint"] if entrypoint is None else entrypoint), *(arguments or config["Cmd"])],
            env=dict(env or {}),
            mounts={target: Mount(source, True), **(mounts or {})},
            user=config["User"],
            groups=[],
            memory_bytes=1 << 30,
        )
        container = self.runtime.start(self.image, network or self.network, settings, self.directory / secrets.token_hex(4))
        self.addCleanup(container.kill)
        return container

    def serve(self, *arguments: str, **options: object) -> Container:
        """Starts a server, and waits until it is ready on its own loopback address."""
        container = self.start(*arguments, **options)

        def is_ready() -> bool:
            self.assertIsNone(container.poll(), container.log.read_text())
            return container.exec("curl", "--fail", "http://127.0.0.1:20180/ready").returncode == 0

        eventually("the server is ready", is_ready)
        return container

    def output(self, *arguments: str, **options: object) -> str:
        """Runs a container that must succeed."""
        container = self.start(*arguments, **options)
        self.assertEqual(container.wait(TIMEOUT), 0, container.log.read_text())
        return container.log.read_text()
