"""A stand-in for the scheduler, the kubelet and DNS, which runs the containers of each pod as processes.

Each pod gets a new IP address, and network and mount namespaces of its own. Images, users and resource limits are ignored.
"""

import base64
import datetime
import itertools
import os
import re
import subprocess
import threading
import time
import urllib.error

from control_plane import ADDRESS, BRIDGE, PORT, eventually, run

NODES = [f"machine-{n}" for n in range(4)]
POLL_SECONDS = 0.5


class Kubelet:
    def __init__(self, api, directory):
        self.api, self.directory = api, directory
        # By name. A pod that is gone stays until it is replaced.
        self.pods = {}
        self.addresses = (f"10.77.0.{n}" for n in itertools.count(10))
        self.hosts, self.hosts_lock = {"localhost": "127.0.0.1", "kubernetes.default.svc": ADDRESS}, threading.Lock()
        self.publish({})
        run("mount", "--bind", directory / "hosts", "/etc/hosts")
        for n, name in enumerate(NODES):
            labels = {"topology.kubernetes.io/zone": f"zone-{n % 3}"}
            api.request("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}})
        self.stopped = threading.Event()
        self.thread = threading.Thread(target=self._poll)
        self.thread.start()

    def claim(self, namespace, name):
        """Returns the directory of a volume claim."""
        path = self.directory / "claims" / namespace / name
        path.mkdir(parents=True, exist_ok=True)
        return path

    def publish(self, hosts):
        """Adds or changes host names. The file is overwritten in place, so that no lookup sees it empty."""
        with self.hosts_lock:
            self.hosts.update(hosts)
            text = "".join(f"{address:<16}{name}\n" for name, address in self.hosts.items())
            file = os.open(self.directory / "hosts", os.O_WRONLY | os.O_CREAT)
            os.write(file, text.encode())
            os.close(file)

    def stop(self):
        self.stopped.set()
        self.thread.join()

    def _poll(self):
        while not self.stopped.wait(POLL_SECONDS):
            for item in self.api.request("GET", "/api/v1/pods")["items"]:
                name, uid = item["metadata"]["name"], item["metadata"]["uid"]
                if name not in self.pods or self.pods[name].uid != uid:
                    self.pods[name] = Pod(self, item)
                if "deletionTimestamp" in item["metadata"]:
                    self.pods[name].deleted.set()


class Pod:
    def __init__(self, kubelet, item):
        self.kubelet, self.api, self.item, self.spec = kubelet, kubelet.api, item, item["spec"]
        self.name, self.namespace, self.uid = (item["metadata"][key] for key in ("name", "namespace", "uid"))
        self.base = f"/api/v1/namespaces/{self.namespace}"
        self.path = f"{self.base}/pods/{self.name}"
        self.address = next(kubelet.addresses)
        self.directory = kubelet.directory / f"{self.name}-{self.address}"
        self.directory.mkdir()
        self.log = self.directory / "log"
        self.deleted = threading.Event()
        self.process, self.is_ready, self.restarts, self.hook_status = None, False, 0, None
        threading.Thread(target=self._live, daemon=True).start()

    def exec(self, *command, stdin: str = ""):
        """Runs a command in the pod's last container, like `kubectl exec`."""
        container = self.spec["containers"][-1]
        env = self._env(container)
        return subprocess.run(self._enter(command), env=env, input=stdin, capture_output=True, text=True, check=False)

    def probe(self, kind):
        return self.exec(*self.spec["containers"][0][kind]["exec"]["command"]).returncode == 0

    def _live(self):
        self._schedule()
        self._create_sandbox()
        if self.spec["restartPolicy"] == "Always":
            self._serve(self.spec["containers"][0])
        else:
            containers = self.spec.get("initContainers", []) + self.spec["containers"]
            has_succeeded = all(self._spawn(container).wait() == 0 for container in containers)
            self._report("Succeeded" if has_succeeded else "Failed", False)
            self.deleted.wait()
        self.sandbox.kill()
        self.sandbox.wait()
        self._request_unless_gone("DELETE", self.path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    def _schedule(self):
        ordinal = int(self.item["metadata"]["labels"].get("apps.kubernetes.io/pod-index", 0))
        self.spec["nodeName"] = NODES[ordinal]
        self.api.request("POST", f"{self.path}/binding", {"metadata": {"name": self.name}, "target": {"name": NODES[ordinal]}})

    def _create_sandbox(self):
        self.sandbox = subprocess.Popen(["unshare", "--net", "--mount", "sleep", "infinity"])
        with_namespaces = f"/proc/{self.sandbox.pid}/exe"
        eventually("the pod has its namespaces", lambda: os.readlink(with_namespaces).endswith("sleep"))
        link = f"pod{self.sandbox.pid}"
        run("ip", "link", "add", link, "master", BRIDGE, "up", "type", "veth", "peer", "eth0", "netns", self.sandbox.pid)
        commands = [
            ["ip", "link", "set", "lo", "up"],
            ["ip", "link", "set", "eth0", "up"],
            ["ip", "address", "add", f"{self.address}/24", "dev", "eth0"],
            ["mount", "-t", "tmpfs", "run", "/run"],
            ["mount", "-t", "tmpfs", "lib", "/var/lib"],
        ]
        volumes = {volume["name"]: self._volume(volume) for volume in self.spec["volumes"]}
        for mount in self.spec["containers"][0]["volumeMounts"]:
            commands += [["mkdir", "-p", mount["mountPath"]], ["mount", "--bind", volumes[mount["name"]], mount["mountPath"]]]
        for command in commands:
            run(*self._enter(command))
        if "subdomain" in self.spec:
            service = self.api.request("GET", f"{self.base}/services/{self.spec['subdomain']}")["spec"]
            assert service["publishNotReadyAddresses"] and service["selector"].items() <= self.item["metadata"]["labels"].items()
            self.kubelet.publish({f"{self.spec['hostname']}.{self.spec['subdomain']}.{self.namespace}.svc": self.address})

    def _volume(self, volume):
        """Returns the directory with the volume's content."""
        if "persistentVolumeClaim" in volume:
            return self.kubelet.claim(self.namespace, volume["persistentVolumeClaim"]["claimName"])
        files = {}
        if "configMap" in volume:
            files = self.api.request("GET", f"{self.base}/configmaps/{volume['configMap']['name']}")["data"]
        elif "secret" in volume:
            encoded = self.api.request("GET", f"{self.base}/secrets/{volume['secret']['secretName']}")["data"]
            files = {name: base64.b64decode(value).decode() for name, value in encoded.items()}
        elif "projected" in volume:
            token = self.api.request("POST", f"{self.base}/serviceaccounts/{self.spec['serviceAccountName']}/token", {})
            files = {"token": token["status"]["token"], "ca.crt": self.api.ca.read_text()}
        path = self.directory / volume["name"]
        path.mkdir()
        for name, text in files.items():
            (path / name).write_text(text)
        return path

    def _serve(self, container):
        self.process = self._spawn(container)
        while not self.deleted.wait(container["readinessProbe"]["periodSeconds"] if self.is_ready else 1):
            if self.process.poll() is not None:
                self.restarts += 1
                self.process = self._spawn(container)
            if self.probe("readinessProbe") != self.is_ready:
                self._report("Running", not self.is_ready)
        deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        if "lifecycle" in container and self.process.poll() is None:
            self.hook_status = self.exec(*container["lifecycle"]["preStop"]["exec"]["command"]).returncode
        self.process.terminate()
        self.process.wait(deadline - time.monotonic())
        self.is_ready = False

    def _report(self, phase, is_ready):
        now = datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        self._request_unless_gone("PATCH", f"{self.path}/status", {"status": {"phase": phase, "conditions": [ready]}})
        self.is_ready = is_ready

    def _request_unless_gone(self, *request):
        try:
            self.api.request(*request)
        except urllib.error.HTTPError as error:
            if error.code not in (404, 409):
                raise

    def _spawn(self, container):
        env = self._env(container)
        with open(self.log, "a") as log:
            return subprocess.Popen(
                self._enter(expand(word, env) for word in container["command"]), env=env, stdout=log, stderr=log
            )

    def _enter(self, command):
        return ["nsenter", "--target", str(self.sandbox.pid), "--net", "--mount", *command]

    def _env(self, container):
        fields = {"metadata.name": self.name, "spec.nodeName": self.spec["nodeName"]}
        fields |= {f"metadata.labels['{key}']": value for key, value in self.item["metadata"]["labels"].items()}
        env = {"PATH": os.environ["PATH"], "KUBERNETES_SERVICE_PORT": str(PORT)}
        for variable in container["env"]:
            source = variable.get("valueFrom")
            env[variable["name"]] = fields[source["fieldRef"]["fieldPath"]] if source else expand(variable["value"], env)
        return env


def expand(text, env):
    return re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], text)
