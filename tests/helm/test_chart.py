"""Installs the Helm chart, and takes the cluster through the tasks in docs/operate/kubernetes.md."""

import contextlib
import json
import pathlib
import re
import secrets
import shlex
import shutil
import signal
import sys
import tempfile
import threading
import unittest
import urllib.error

from containers import TIMEOUT, Image, Runtime, eventually, run
from control_plane import ControlPlane
from kubelet import Kubelet, Pod

HERE = pathlib.Path(__file__).resolve().parent
CHART = HERE.parents[1] / "packaging/helm/ferrite"
MANUAL = HERE.parents[1] / "docs/operate/kubernetes.md"
OLD_DATA = HERE.parents[1] / "tests/releases/0.3.0/v1.tar.gz"
MONITORING = "/apis/monitoring.coreos.com/v1/namespaces/default"
QUOTA = "/api/v1/namespaces/default/resourcequotas/all"
LOG_LINES = 15


class ChartTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.directory = pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.runtime = Runtime(cls.directory)
        cls.addClassCleanup(cls.runtime.stop)
        cls.api = ControlPlane(cls.directory)
        cls.addClassCleanup(cls.api.stop)
        cls.kubelet = Kubelet(cls.api, cls.runtime, Image("ferrite"))
        cls.addClassCleanup(cls.kubelet.stop)
        # Every pod must meet the strictest Pod Security Standard.
        run("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
        # With a quota and no defaults, the API server rejects a pod that does not state its resources.
        run("kubectl", "create", "quota", "all", "--hard=requests.cpu=100,requests.memory=100Gi,limits.memory=100Gi")
        eventually("the quota applies", lambda: cls.api.request("GET", QUOTA)["status"].get("used"))

    def test_single_node_without_tls(self):
        with self.step("install, with a user that the image does not know"):
            values = "allowInsecure=true,replicas=1,pdMembers=1,user.id=1000680000,user.groupId=1000680001"
            run("helm", "install", "one", CHART, "--wait", "--set", values)
            pod = self.kubelet.pods["one-ferrite-0"]
            self.assert_confined(pod, "1000680000")
            self.assertEqual(pod.exec("ferrite", "ctl", "put", "a", "1").returncode, 0)
        with self.step("the hook does not wait for a hung server"):
            pod.process.send_signal(signal.SIGSTOP)
            hook = pod.exec("timeout", "60", "bash", "/run/ferrite/config/pre-stop.sh", "300")
            pod.process.send_signal(signal.SIGCONT)
            self.assertEqual(hook.returncode, 0, hook)
        with self.step("an empty volume does not become a new cluster, also after an upgrade"):
            run("helm", "upgrade", "one", CHART, "--wait", "--reuse-values")
            data = self.kubelet.claim("default", "data-one-ferrite-0") / "data"
            data.rename(self.directory / "unmounted")
            self.crash([pod])
            eventually("a new pod exits", lambda: self.kubelet.pods[pod.name] is not pod and self.kubelet.pods[pod.name].restarts)
            pod = self.kubelet.pods[pod.name]
            self.assertIn("/run/ferrite/tmp/cluster", pod.log.read_text())
            pod.deleted.set()
            eventually("the pod is replaced", lambda: self.kubelet.pods[pod.name] is not pod)
            shutil.rmtree(data, ignore_errors=True)
            (self.directory / "unmounted").rename(data)
            pod = self.kubelet.pods[pod.name]
            eventually("the pod is ready", lambda: pod.is_ready)
            self.assertEqual(pod.exec("ferrite", "ctl", "get", "a").stdout, "1")
        with self.step("grow to three replicas"):
            run("helm", "upgrade", "one", CHART, "--wait", f"--timeout={TIMEOUT}s", "--reuse-values", "--set", "replicas=3")

            def voters() -> set[int]:
                regions = pod.exec("ferrite", "ctl", "--json", "region").stdout.splitlines()
                return {len(json.loads(region)["voters"]) for region in regions}

            eventually("every region has three voters", lambda: voters() == {3})
            run("helm", "uninstall", "one", "--wait")

    def test_finish_upgrade(self) -> None:
        data = self.kubelet.claim("default", "data-old-ferrite-0") / "data"
        data.mkdir()
        run("tar", "-xzf", OLD_DATA, "-C", data)
        run("chown", "-R", "999", data)
        upgrade = ["helm", "upgrade", "old", CHART, "--wait", f"--timeout={TIMEOUT}s"]
        upgrade += ["--set", "allowInsecure=true,replicas=1,pdMembers=1"]
        with self.step("start on the data of release 0.3.0"):
            run(*upgrade, "--install")
            run(*upgrade)
            pod = self.kubelet.pods["old-ferrite-0"]
            self.assertEqual(pod.exec("ferrite", "ctl", "upgrade").returncode, 1)
        with self.step("finish the upgrade"):
            run(*upgrade, "--set", "finishUpgrade=true")
            self.assertIs(self.kubelet.pods[pod.name], pod)
            self.assertEqual(pod.exec("ferrite", "ctl", "upgrade").returncode, 0)
            run("helm", "uninstall", "old", "--wait")

    def test_life_cycle(self):
        for task in [
            self.install,
            self.use_the_entry_service,
            self.monitor,
            self.update_under_load,
            self.evict,
            self.lose_all_pods,
            self.lose_a_volume,
            self.maintain,
            self.enlarge_volumes,
            self.scale_down,
            self.back_up,
        ]:
            with self.step(task.__name__):
                task()
                self.assertEqual(self.ctl("get", "greeting"), "hello")
        run("helm", "uninstall", "ferrite", "--wait")

    def install(self):
        certificates = self.directory / "certificates"
        [command] = re.findall(r"^ferrite ctl security certificates [^`]+", MANUAL.read_text(), re.MULTILINE)
        run(*shlex.split(command.replace("\\\n", "")), cwd=self.directory)
        for secret, name in [("ferrite-tls", "ferrite-node"), ("prometheus-tls", "prometheus")]:
            files = {"ca.crt": "ca.pem", "tls.crt": f"{name}.pem", "tls.key": f"{name}.key"}
            run(
                "kubectl",
                "create",
                "secret",
                "generic",
                secret,
                *(f"--from-file={key}={certificates / file}" for key, file in files.items()),
            )
        self.backup_key = secrets.token_hex(32)
        run("kubectl", "create", "secret", "generic", "backup-key", f"--from-literal=backup.key={self.backup_key}")
        run("kubectl", "create", "secret", "generic", "master-key", f"--from-literal=master.key={secrets.token_hex(32)}")
        for kind in ["PodMonitor", "PrometheusRule"]:
            self.define_resource(kind)
        self.helm()
        self.ctl("put", "greeting", "hello")
        self.wait_until_replicated()
        self.assertEqual(sorted(member["name"] for member in self.rows("member")), ["ferrite-0", "ferrite-1", "ferrite-2"])
        self.assertEqual(len(self.rows("store")), 4)
        self.assertRegex(self.ctl("store", self.store_of(1)["id"]), r"zone=zone-1.*host=machine-1")
        self.assertEqual([self.pod(n).restarts for n in range(4)], [0] * 4)
        with self.assertRaisesRegex(AssertionError, "installed with 3"):
            self.helm("pdMembers=1")
        self.assert_confined(self.pod(0), "999")

    def use_the_entry_service(self) -> None:
        service = self.api.request("GET", "/api/v1/namespaces/default/services/ferrite-entry")["spec"]
        self.assertLessEqual(service["selector"].items(), self.pod(3).item["metadata"]["labels"].items())
        files = self.directory / "certificates"
        tls = ["--ca-path", files / "ca.pem", "--cert-path", files / "app.pem", "--key-path", files / "app.key"]
        self.ctl("grants", "add", "app", "write", "--prefix", "")
        for name in ["ferrite-entry", "ferrite-entry.default.svc"]:
            self.runtime.publish(name, self.pod(3).address)
            address = f"{name}:{service['ports'][0]['port']}"
            self.assertEqual(run("ferrite", "ctl", "--pd-addr", address, *tls, "--timeout", "30s", "get", "greeting"), "hello")

    def monitor(self):
        endpoint = self.api.request("GET", f"{MONITORING}/podmonitors/ferrite")["spec"]["podMetricsEndpoints"][0]
        ports = {port["name"]: port["containerPort"] for port in self.pod(3).spec["containers"][0]["ports"]}
        host, files = endpoint["tlsConfig"]["serverName"], self.directory / "certificates"
        curl = [
            "curl",
            "--fail",
            "--cacert",
            files / "ca.pem",
            "--cert",
            files / "prometheus.pem",
            "--key",
            files / "prometheus.key",
        ]
        curl += ["--connect-to", f"::{self.pod(3).address}:"]
        url = f"{endpoint['scheme']}://{host}:{ports[endpoint['port']]}"
        self.assertIn("ferrite_build_info", run(*curl, f"{url}/metrics"))
        with self.assertRaisesRegex(AssertionError, "403"):
            run(*curl, f"{url}/config")
        groups = self.api.request("GET", f"{MONITORING}/prometheusrules/ferrite")["spec"]["groups"]
        self.assertTrue(any('job="default/ferrite"' in rule["expr"] for group in groups for rule in group["rules"]))
        dashboard = self.api.request("GET", "/api/v1/namespaces/default/configmaps/ferrite-grafana")["data"]["ferrite.json"]
        self.assertTrue(json.loads(dashboard)["panels"])

    def update_under_load(self):
        old, done, results, fewest_running = [self.pod(n) for n in range(4)], threading.Event(), [], [4]
        env = {
            f"FERRITE_{key}_PATH": self.directory / "certificates" / file
            for key, file in [("CA", "ca.pem"), ("CERT", "ferrite-node.pem"), ("KEY", "ferrite-node.key")]
        }
        addresses = ",".join(f"ferrite-{n}.ferrite.default.svc:2379" for n in range(3))

        def write():
            while not done.wait(0.2):
                fewest_running[0] = min(fewest_running[0], sum(self.pod(n).is_ready for n in range(4)))
                try:
                    results.append(
                        run(
                            shutil.which("ferrite"),
                            "ctl",
                            "--pd-addr",
                            addresses,
                            "--timeout",
                            "20s",
                            "put",
                            "load",
                            len(results),
                            env=env,
                        )
                    )
                except AssertionError as error:
                    results.append(error)

        writer = threading.Thread(target=write)
        writer.start()
        try:
            self.helm("config.log.slow-threshold=2s")
        finally:
            done.set()
            writer.join()
        self.assertEqual([result for result in results if isinstance(result, AssertionError)], [])
        self.assertEqual(self.ctl("get", "load"), f"{len(results) - 1}")
        self.assertEqual(fewest_running, [3])
        for n, pod in enumerate(old):
            self.assertNotEqual(self.pod(n).address, pod.address)
            self.assertEqual((pod.hook_status, pod.process.returncode, self.pod(n).restarts), (0, 0, 0))

    def evict(self):
        def is_evicted(pod):
            try:
                return self.api.request(
                    "POST",
                    f"{pod.path}/eviction",
                    {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}},
                )
            except urllib.error.HTTPError as error:
                self.assertEqual(error.code, 429)
                return False

        first = self.pod(1)
        eventually("the budget allows an eviction", lambda: is_evicted(first))
        self.assertFalse(is_evicted(self.pod(2)))
        self.wait_until_replaced([first])

    def lose_all_pods(self):
        old = [self.pod(n) for n in range(4)]
        self.crash(old[:3])
        eventually("a store without PD is not ready", lambda: not old[3].probe("readinessProbe") or self.pod(0).is_ready)
        self.assertTrue(old[3].probe("livenessProbe"))
        self.crash(old[3:])
        self.wait_until_replaced(old)

    def lose_a_volume(self):
        old, store = self.pod(2), self.store_of(2)["id"]
        self.kubelet.claim("default", "data-ferrite-2").rename(self.directory / "lost")
        self.crash([old])
        eventually(
            "the store is removed",
            lambda: self.pod(0).exec("ferrite", "ctl", "store", "remove", str(store), "--yes").returncode == 0,
        )
        self.wait_until_replaced([old])
        self.assertNotEqual(self.store_of(2)["id"], store)
        eventually("PD has three members", lambda: len(self.rows("member")) == 3)

    def maintain(self) -> None:
        old, others = self.pod(3), [self.pod(n) for n in range(3)]
        self.helm("maintenance={ferrite-3}")
        run("kubectl", "delete", "pod", old.name, "--wait=false")
        eventually("a new pod starts", lambda: self.pod(3) is not old and self.pod(3).process)
        idle = self.pod(3)
        eventually("the pod is live", lambda: idle.probe("livenessProbe"))
        self.assertFalse(idle.probe("readinessProbe"))
        check = idle.exec("ferrite", "ctl", "offline", "check", "/var/lib/ferrite/data")
        self.assertEqual(check.returncode, 0, check)

        run("helm", "upgrade", "ferrite", CHART, "--reuse-values", "--set-json", "maintenance=[]")
        run("kubectl", "delete", "pod", idle.name, "--wait=false")
        self.wait_until_replaced([idle])
        self.assertEqual((idle.process.returncode, idle.restarts), (0, 0))
        self.assertEqual([self.pod(n) for n in range(3)], others)

    def enlarge_volumes(self) -> None:
        """Omits the change of the claims, which requires a provisioner."""
        pods = [self.pod(n) for n in range(4)]
        with self.assertRaisesRegex(AssertionError, "Enlarge the volumes"):
            self.helm("storage.size=200Gi")
        run("kubectl", "delete", "statefulset", "ferrite", "--cascade=orphan")
        self.helm("storage.size=200Gi")
        spec = self.api.request("GET", "/apis/apps/v1/namespaces/default/statefulsets/ferrite")["spec"]
        self.assertEqual(spec["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"], "200Gi")
        self.assertEqual([self.pod(n) for n in range(4)], pods)

    def scale_down(self):
        kept, store = [self.pod(n) for n in range(3)], self.store_of(3)["id"]
        self.helm("replicas=3")
        self.assertEqual(self.rows("store", store)[0]["state"], "removed")
        self.assertEqual([self.pod(n) for n in range(3)], kept)
        self.wait_until_replicated()

    def back_up(self):
        run("kubectl", "create", "job", "now", "--from=cronjob/ferrite-backup")
        run("kubectl", "wait", "job/now", "--for=condition=complete", f"--timeout={TIMEOUT}s")
        self.ctl("del", "greeting")
        restore = ["ferrite", "ctl", "--timeout", "30s", "restore", "--from", "/run/backups/now", "--yes"]
        self.assertEqual(self.pod(0).exec(*restore).returncode, 2)
        result = self.pod(0).exec(*restore, "--encryption-key-file", "/dev/stdin", stdin=self.backup_key)
        self.assertEqual(result.returncode, 0, result)

    def assert_confined(self, pod: Pod, user: str) -> None:
        """Checks that the server is process 1 of a read-only container, and that it has found its memory limit."""
        self.assertRegex(pod.exec("cat", "/proc/1/status").stdout, rf"(?s)^Name:\tferrite\n.*\nUid:\t{user}\t")
        self.assertIn("Read-only file system", pod.exec("touch", "/tmp/file").stderr)
        self.assertIn("memory_mib=4096", pod.log.read_text())

    @contextlib.contextmanager
    def step(self, name):
        """Prints the end of each pod's log if the step fails."""
        print(f"\n  {name}", end="", file=sys.stderr, flush=True)
        try:
            yield
        except BaseException:
            for pod in self.kubelet.pods.values():
                lines = pod.log.read_text().splitlines() if pod.log.exists() else []
                print(f"\n--- {pod.name}", *lines[-LOG_LINES:], sep="\n", file=sys.stderr)
            raise

    def helm(self, *settings):
        values = ["--reuse-values", "--set", ",".join(settings)] if settings else ["--install", "--values", HERE / "values.yaml"]
        run("helm", "upgrade", "ferrite", CHART, "--wait", f"--timeout={TIMEOUT}s", *values)

    def define_resource(self, kind):
        """Stands in for a resource of the Prometheus operator, without its schema."""
        group, plural = "monitoring.coreos.com", f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}}
        spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        definition = {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}
        self.api.request("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        run("kubectl", "wait", f"crd/{plural}.{group}", "--for=condition=established", f"--timeout={TIMEOUT}s")

    def pod(self, ordinal):
        return self.kubelet.pods[f"ferrite-{ordinal}"]

    def ctl(self, *args):
        result = self.pod(0).exec("ferrite", "ctl", "--timeout", "30s", *map(str, args))
        self.assertEqual(result.returncode, 0, result)
        return result.stdout

    def rows(self, *args):
        return [json.loads(line) for line in self.ctl("--json", *args).splitlines()]

    def store_of(self, ordinal):
        stores = (store for store in self.rows("store") if store["state"] != "removed")
        return next(store for store in stores if store["address"].startswith(f"ferrite-{ordinal}."))

    def crash(self, pods):
        for pod in pods:
            pod.deleted.set()
            pod.process.kill()

    def wait_until_replaced(self, pods):
        current = self.kubelet.pods
        eventually("new pods are ready", lambda: all(current[pod.name] is not pod and current[pod.name].is_ready for pod in pods))
        self.wait_until_replicated()

    def wait_until_replicated(self):
        eventually("all replicas are up", lambda: self.pod(0).exec("ferrite", "ctl", "placement", "rule", "check", "--strict").returncode == 0)
