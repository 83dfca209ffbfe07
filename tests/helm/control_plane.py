"""etcd, kube-apiserver and kube-controller-manager, on a bridge in the test's own network namespace."""

import json
import os
import secrets
import ssl
import subprocess
import time
import urllib.error
import urllib.request

ADDRESS = "10.77.0.1"
PORT = 6443
BRIDGE = "pods"
CONTROLLERS = "statefulset,job,disruption,serviceaccount,garbagecollector"
TIMEOUT = 300


def run(*command, **options):
    """Returns the output of a command that must succeed."""
    result = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False, **options)
    if result.returncode != 0:
        raise AssertionError(f"{command} exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout


def eventually(what, attempt):
    """Repeats `attempt` until it returns a true value."""
    deadline = time.monotonic() + TIMEOUT
    while not (value := attempt()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.5)
    return value


class ControlPlane:
    def __init__(self, directory):
        assert os.getpid() == 1, "run `cargo xtask test --helm`, which creates the namespaces"
        self.directory, self.token, self.processes = directory, secrets.token_hex(), []
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", BRIDGE, "address", "02:00:00:00:00:01", "up", "type", "bridge")
        run("ip", "address", "add", f"{ADDRESS}/24", "dev", BRIDGE)

        run("ferrite", "ctl", "certificates", "--dir", directory, f"apiserver=kubernetes.default.svc,{ADDRESS}")
        self.ca, cert, key = (directory / name for name in ("ca.pem", "apiserver.pem", "apiserver.key"))
        (directory / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        self.url = f"https://{ADDRESS}:{PORT}"
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.ca))
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            del os.environ[name]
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
