"""etcd, kube-apiserver and kube-controller-manager, on the bridge of the containers."""

import json
import os
import secrets
import ssl
import subprocess
import urllib.error
import urllib.request

from containers import ADDRESS, eventually, run

PORT = 6443
CONTROLLERS = "statefulset,job,disruption,serviceaccount,garbagecollector,resourcequota"


class ControlPlane:
    def __init__(self, directory):
        self.directory, self.token, self.processes = directory, secrets.token_hex(), []
        run("ferrite", "ctl", "security", "certificates", "--dir", directory, f"apiserver=kubernetes.default.svc,{ADDRESS}")
        self.ca, cert, key = (directory / name for name in ("ca.pem", "apiserver.pem", "apiserver.key"))
        (directory / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        self.url = f"https://{ADDRESS}:{PORT}"
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.ca))
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)
        os.environ["KUBECONFIG"] = str(self._write_kubeconfig())
        os.environ["KUBECACHEDIR"] = str(directory / "cache")

        self._start("etcd", f"--data-dir={directory}/etcd", "--unsafe-no-fsync")
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--bind-address={ADDRESS}",
            f"--advertise-address={ADDRESS}",
            f"--tls-cert-file={cert}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={directory}/tokens",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.78.0.0/24",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={cert}",
            f"--service-account-signing-key-file={key}",
        )
        eventually("the API server is ready", self._is_ready)
        self._start(
            "kube-controller-manager",
            f"--kubeconfig={os.environ['KUBECONFIG']}",
            f"--controllers={CONTROLLERS}",
            "--leader-elect=false",
            "--secure-port=0",
        )

    def request(self, method, path, body=None):
        """Returns the response's object. Raises HTTPError."""
        content = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content}
        data = None if body is None else json.dumps(body).encode()
        with self.opener.open(urllib.request.Request(self.url + path, data, headers, method=method), timeout=60) as response:
            return json.load(response)

    def stop(self):
        for process in self.processes:
            process.kill()
            process.wait()

    def _is_ready(self):
        for process in self.processes:
            assert process.poll() is None, (self.directory / f"{process.args[0]}.log").read_text()
        try:
            return self.request("GET", "/apis/rbac.authorization.k8s.io/v1/clusterroles/view")
        except (urllib.error.URLError, TimeoutError):
            return False

    def _start(self, *command):
        with open(self.directory / f"{command[0]}.log", "w") as log:
            self.processes.append(subprocess.Popen(command, stdout=log, stderr=log))

    def _write_kubeconfig(self):
        path = self.directory / "kubeconfig"
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": {"server": self.url, "certificate-authority": str(self.ca)}}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        path.touch(mode=0o600)
        path.write_text(json.dumps(config))
        return path
