"""A stand-in for the scheduler, the kubelet and DNS, which runs the containers of each pod from the image, with runc.

Each pod gets a new IP address, and each container the user, file modes and memory limit of its specification. CPU requests and
seccomp profiles are ignored.
"""

import base64
import datetime
import math
import os
import re
import threading
import time
import urllib.error
from typing import Any

from containers import ADDRESS, Container, Mount, Settings, run
from control_plane import PORT

NODES = [f"machine-{n}" for n in range(4)]
POLL_SECONDS = 0.5
# Cluster DNS caches a pod's old address, or the absence of its name, for this long.
DNS_SECONDS = 30
BYTES = {"Mi": 1 << 20, "Gi": 1 << 30}


class Kubelet:
    def __init__(self, api, runtime, image):
        self.api, self.runtime, self.image, self.directory = api, runtime, image, runtime.directory
        # By name. A pod that is gone stays until it is replaced.
        self.pods = {}
        runtime.publish("kubernetes.default.svc", ADDRESS)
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
            for pod in self.pods.values():
                if pod.resolves_at < time.monotonic():
                    self.runtime.publish(f"{pod.spec['hostname']}.{pod.spec['subdomain']}.{pod.namespace}.svc", pod.address)


class Pod:
    def __init__(self, kubelet, item):
        self.kubelet, self.api, self.item, self.spec = kubelet, kubelet.api, item, item["spec"]
        self.name, self.namespace, self.uid = (item["metadata"][key] for key in ("name", "namespace", "uid"))
        self.base = f"/api/v1/namespaces/{self.namespace}"
        self.path = f"{self.base}/pods/{self.name}"
        self.network = kubelet.runtime.create_network()
        self.address, self.resolves_at = self.network.address, math.inf
        self.directory = kubelet.directory / f"{self.name}-{self.address}"
        self.directory.mkdir()
        self.log = self.directory / "log"
        self.deleted = threading.Event()
        self.process, self.is_ready, self.restarts, self.hook_status = None, False, 0, None
        threading.Thread(target=self._live, daemon=True).start()

    def exec(self, *command, stdin: str = ""):
        """Runs a command in the pod's container, like `kubectl exec`."""
        return self.process.exec(*command, stdin=stdin)

    def probe(self, kind):
        return self.exec(*self.spec["containers"][0][kind]["exec"]["command"]).returncode == 0

    def _live(self):
        self._schedule()
        self._prepare()
        if self.spec["restartPolicy"] == "Always":
            self._serve(self.spec["containers"][0])
        else:
            containers = self.spec.get("initContainers", []) + self.spec["containers"]
            has_succeeded = all(self._spawn(container).wait() == 0 for container in containers)
            self._report("Succeeded" if has_succeeded else "Failed", False)
            self.deleted.wait()
        self.network.remove()
        self._request_unless_gone("DELETE", self.path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    def _schedule(self):
        ordinal = int(self.item["metadata"]["labels"].get("apps.kubernetes.io/pod-index", 0))
        self.spec["nodeName"] = NODES[ordinal]
        self.api.request("POST", f"{self.path}/binding", {"metadata": {"name": self.name}, "target": {"name": NODES[ordinal]}})

    def _prepare(self) -> None:
        self.volumes = {volume["name"]: self._volume(volume) for volume in self.spec["volumes"]}
        if "subdomain" in self.spec:
            service = self.api.request("GET", f"{self.base}/services/{self.spec['subdomain']}")["spec"]
            assert service["publishNotReadyAddresses"] and service["selector"].items() <= self.item["metadata"]["labels"].items()
            self.resolves_at = time.monotonic() + DNS_SECONDS

    def _volume(self, volume: dict[str, Any]) -> Mount:
        """Creates the volume's content, and gives it to the pod's `fsGroup`."""
        group = self.spec["securityContext"]["fsGroup"]
        if "persistentVolumeClaim" in volume:
            path = self.kubelet.claim(self.namespace, volume["persistentVolumeClaim"]["claimName"])
            if path.stat().st_gid != group:
                run("chgrp", "-R", group, path)
                run("chmod", "-R", "g+rwX", path)
                run("find", path, "-type", "d", "-exec", "chmod", "g+s", "{}", "+")
            return Mount(path, is_writable=True)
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
        if "emptyDir" in volume:
            path.chmod(0o777)
            return Mount(path, is_writable=True)
        [source] = (value for key, value in volume.items() if key != "name")
        for name, text in files.items():
            (path / name).write_text(text)
            os.chown(path / name, 0, group)
            (path / name).chmod(source["defaultMode"] | 0o440)
        return Mount(path, is_writable=False)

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

    def _spawn(self, container: dict[str, Any]) -> Container:
        env, user, limit = self._env(container), self.spec["securityContext"], container["resources"]["limits"]["memory"]
        assert container["securityContext"]["readOnlyRootFilesystem"], "every container of the runtime is read-only"
        settings = Settings(
            command=[expand(word, env) for word in container["command"]],
            env=env,
            mounts={mount["mountPath"]: self.volumes[mount["name"]] for mount in container["volumeMounts"]},
            user=f"{user['runAsUser']}:{user['runAsGroup']}",
            groups=[user["fsGroup"]],
            memory_bytes=int(limit[:-2]) * BYTES[limit[-2:]],
        )
        return self.kubelet.runtime.start(self.kubelet.image, self.network, settings, self.log)

    def _env(self, container):
        fields = {"metadata.name": self.name, "spec.nodeName": self.spec["nodeName"], "status.podIPs": self.address}
        fields |= {f"metadata.labels['{key}']": value for key, value in self.item["metadata"]["labels"].items()}
        env = {"KUBERNETES_SERVICE_PORT": str(PORT)}
        for variable in container["env"]:
            match variable:
                case {"valueFrom": {"fieldRef": {"fieldPath": field}}}:
                    env[variable["name"]] = fields[field]
                case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key, "optional": True}}}:
                    data = self.api.request("GET", f"{self.base}/configmaps/{name}").get("data", {})
                    env |= {variable["name"]: data[key]} if key in data else {}
                case _:
                    env[variable["name"]] = expand(variable["value"], env)
        return env


def expand(text, env):
    return re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], text)
