"""Checks what the Helm chart renders. These tests need `helm` and `ferrite`, but no API server."""

import itertools
import json
import pathlib
import secrets
import tempfile
import tomllib
import unittest
from typing import Any

from containers import run

CHART = pathlib.Path(__file__).resolve().parents[2] / "packaging/helm/ferrite"
BACKUP = {"schedule": "@daily", "url": "s3://bucket/ferrite", "keep": "14d"}
AGENT = {"destinations": {"offsite": {"url": "s3://bucket/ferrite"}}, "sources": {"east": {"pdAddr": ["east:2379"]}}}


def render(template: str, **values: Any) -> str:
    text = json.dumps({"allowInsecure": True, **values})
    return run("helm", "template", "ferrite", CHART, "--values", "-", "--show-only", f"templates/{template}.yaml", input=text)


def config_file(**values: Any) -> str:
    lines = render("configmap", **values).split("ferrite.toml: |\n")[1].splitlines()
    return "\n".join(itertools.takewhile(lambda line: line.startswith("    "), lines))


def config(**values: Any) -> dict[str, Any]:
    return tomllib.loads(config_file(**values))


def check_config(text: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = pathlib.Path(directory, "ferrite.toml")
        path.write_text(text)
        flags = ["--data-dir", f"{directory}/data", "--advertise-addr", "pod:20160", "--advertise-pd-addr", "pod:2379"]
        run("ferrite", "server", "--config", path, *flags, "--check-config")


class TemplateTest(unittest.TestCase):
    def test_invalid_values_are_rejected(self) -> None:
        backup = "allowInsecure=true,backup.schedule=@daily"
        destination = "allowInsecure=true,agent.destinations.a"
        for values, message in [
            ("replicas=3", "set tls.secretName"),
            ("allowInsecure=true,replicas=2", "at least 3 pods"),
            ("allowInsecure=true,config.pd.replicas=5", "at least 5 pods"),
            (r"allowInsecure=true,config.pd\.replicas=5", "at least 5 pods"),
            ("allowInsecure=true,config.replicas=5", "name a section and an option"),
            ("allowInsecure=true,pdMembers=2", "use 1, 3 or 5"),
            ("allowInsecure=true,resources.limits.memory=4", "use a unit"),
            (f"{destination}.keySecretName=key", "requires a url"),
            (f"{destination}.url=s3://b?access-key=x", "put credentials into"),
            (f"{destination}.url=/b,config.security.encryption.master-key.type=file", "set agent.destinations.a.keySecretName"),
            (backup, "requires backup.url"),
            (f"{backup},backup.url=s3://b?access-key=x", "put credentials into"),
            (f"{backup},backup.url=/b,backup.deadlineSeconds=1h", "use a positive number"),
            (f"{backup},backup.url=/b,config.security.encryption.master-key.type=file", "set backup.keySecretName"),
            ("allowInsecure=true,finishUpgrade=true,finishUpgradeSeconds=0", "use a positive number"),
            ("allowInsecure=true,scaleDownSeconds=0", "use a positive number"),
            ("allowInsecure=true,user.id=0", "must not run as root"),
            ("allowInsecure=true,user.groupId=staff", "use a number"),
            ("allowInsecure=true,maintenance={1}", "use the names of pods"),
            (r"allowInsecure=true,podLabels.app\.kubernetes\.io/component=node", "use another label"),
            ("tls.secretName=a,monitoring.enabled=true", "requires monitoring.secretName"),
        ]:
            with self.subTest(values), self.assertRaisesRegex(AssertionError, message):
                run("helm", "template", CHART, "--set", values)

    def test_the_table_of_deployments_has_the_security_settings_of_the_chart(self) -> None:
        expected = tomllib.loads(pathlib.Path(__file__).with_name("security.toml").read_text())
        self.assertEqual(config(tls={"secretName": "tls"})["security"], expected["security"])

    def test_nested_and_dotted_settings_are_valid(self) -> None:
        path = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()), "master.key")
        path.write_text(secrets.token_hex(32))
        for key in [{"type": "file", "path": str(path)}, {"type": "command", "command": ["cat", str(path)]}]:
            for settings in [
                {"security": {"encryption": {"master-key": key}}},
                {"security.encryption": {"master-key": key}},
                {"security": {"encryption.master-key": key}},
            ]:
                with self.subTest(settings):
                    check_config(config_file(config=settings))
                    security = config(config=settings, tls={"secretName": "tls"})["security"]
                    self.assertEqual(security["encryption"], {"master-key": key})
                    self.assertIn("ca-path", security)

    def test_settings_override_the_chart(self) -> None:
        server = {"allow-insecure": False, "split-qps": 100_000_000, "drain": None}
        text = config_file(config={"server": server, "pd.location-labels": []})
        for line in ['"allow-insecure" = false\n', '"split-qps" = 100000000\n', '"location-labels" = []\n']:
            self.assertIn(line, text)
        self.assertNotIn("drain", text)

    def test_the_entry_port_is_not_in_the_file_that_older_pods_read(self) -> None:
        self.assertNotIn("entry-addr", config()["server"])
        self.assertIn('name: ENTRY_ADDR, value: "0.0.0.0:2370"', render("statefulset"))
        self.assertNotIn("ENTRY_ADDR", render("statefulset", config={"server": {"entry-addr": ""}}))

    def test_regions_have_three_replicas_by_default(self) -> None:
        for pods, members in [(1, 1), (3, 1), (3, 3), (5, 5)]:
            self.assertEqual(config(replicas=pods, pdMembers=members)["pd"]["replicas"], 3)
        self.assertEqual(config(replicas=1, pdMembers=1, config={"pd": {"replicas": 1}})["pd"]["replicas"], 1)

    def test_the_cache_leaves_memory_for_the_other_budgets(self) -> None:
        self.assertEqual(config()["engine"], {"cache-size": "1638MiB"})
        self.assertEqual(config(resources={"limits": {"memory": "2Gi"}})["engine"], {"cache-size": "819MiB"})
        self.assertNotIn("engine", config(resources={"limits": {"memory": "1Gi"}}))
        self.assertNotIn("engine", config(config={"server": {"memory-limit": "1GiB"}}))

    def test_backups_have_a_key_and_a_deadline(self) -> None:
        job = render("backup", backup={**BACKUP, "keySecretName": "key"})
        self.assertEqual(job.count("--encryption-key-file"), 2)
        self.assertIn("activeDeadlineSeconds: 43200", job)
        encrypted = {"security.encryption.master-key.type": "file"}
        plain = render("backup", backup={**BACKUP, "allowUnencrypted": True}, config=encrypted)
        self.assertNotIn("backup-key", plain)
        self.assertEqual(plain.count("--allow-unencrypted"), 1)

    def test_agents_get_a_valid_configuration_and_its_secrets(self) -> None:
        def agent_file(text: str) -> str:
            return text.split("agent.toml: |\n")[1].split("---")[0]

        path = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()), "agent.toml")
        path.write_text(agent_file(render("agent", agent=AGENT)))
        run("ferrite", "agent", "--config", path, "--check-config")
        agent = {
            "destinations": {"a": {"url": "/b", "keySecretName": "key"}},
            "sources": {"a": {"pdAddr": ["east:2379"], "tlsSecretName": "east"}},
        }
        text = render("agent", agent=agent, tls={"secretName": "tls"})
        found = tomllib.loads(agent_file(text))
        for file in [found["agent"]["key-path"], found["destinations"][0]["encryption-key-file"], found["sources"][0]["ca-path"]]:
            self.assertIn(f"mountPath: {pathlib.Path(file).parent} ", text)
        self.assertNotIn("ferrite-agent", run("helm", "template", "ferrite", CHART, "--set", "allowInsecure=true,agent=null"))

    def test_every_pod_gets_the_labels_and_variables(self) -> None:
        secret = {"name": "B", "valueFrom": {"secretKeyRef": {"key": "k", "name": "s"}}}
        values = {"podLabels": {"example/use": True}, "extraEnv": [{"name": "A", "value": 1}, secret]}
        for template in ["statefulset", "agent", "backup", "finish-upgrade"]:
            text = render(template, agent=AGENT, backup=BACKUP, finishUpgrade=True, **values)
            for part in ['"example/use": "true"', '{"name":"A","value":"1"}', json.dumps(secret, separators=(",", ":"))]:
                self.assertIn(part, text)

    def test_every_pod_can_get_another_user(self) -> None:
        for template in ["statefulset", "agent", "backup", "finish-upgrade"]:
            values = {"agent": AGENT, "backup": BACKUP, "finishUpgrade": True}
            text = render(template, user={"id": 1000680000, "groupId": 0}, **values)
            self.assertRegex(text, r"runAsUser: 1000680000\s+runAsGroup: 0\s+fsGroup: 0\s")
            text = render(template, user={"assignedByCluster": True}, **values)
            self.assertIn("runAsNonRoot: true", text)
            self.assertNotRegex(text, "runAsUser:|runAsGroup:|fsGroup:")

    def test_the_resources_of_jobs_can_change(self) -> None:
        for template, containers in [("backup", 2), ("finish-upgrade", 1)]:
            text = render(template, backup=BACKUP, finishUpgrade=True, jobResources={"limits": {"cpu": "3"}})
            self.assertEqual(text.count('"limits":{"cpu":"3","memory":"2Gi"}'), containers)

    def test_only_the_configuration_restarts_pods(self) -> None:
        self.assertEqual(render("statefulset", maintenance=["ferrite-0", "ferrite-2"]), render("statefulset"))
        self.assertIn(r'maintenance: "ferrite-0\nferrite-2"', render("configmap", maintenance=["ferrite-0", "ferrite-2"]))
        self.assertNotEqual(render("statefulset", config={"server": {"api-version": "v2"}}), render("statefulset"))

    def test_reused_values_may_lack_newer_settings(self) -> None:
        missing = dict.fromkeys(["scaleDownSeconds", "finishUpgradeSeconds", "maintenance", "podLabels", "extraEnv"])
        missing |= dict.fromkeys(["user", "jobResources"])
        backup = {**BACKUP, **dict.fromkeys(["keySecretName", "allowUnencrypted", "deadlineSeconds"])}
        for template in ["statefulset", "configmap", "backup", "finish-upgrade"]:
            expected = render(template, finishUpgrade=True, backup=BACKUP)
            self.assertEqual(render(template, finishUpgrade=True, backup=backup, **missing), expected)
