"""Checks the build context, and the stage that compiles. A script stands in for cargo, because a release build takes too long."""

import json
import os
import pathlib
import re
import shutil
import tempfile
import unittest

from containers import run

ROOT = pathlib.Path(__file__).resolve().parents[2]
BUILD = ["buildah", "build", "--pull-never", "--isolation", "chroot", "--network", "host"]
# Writes its arguments into the binary of each package.
CARGO = """#!/bin/bash
mkdir -p target/release
for word in "$@"; do
  [[ $word != ferrite-* ]] || echo "$*" >"target/release/${word%-server}"
done
"""


def files_in(directory: pathlib.Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if not path.is_dir()}


class BuildTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        """Copies the tracked files, creates keys among them as the manual does, and builds the stage that gets the context."""
        cls.directory = pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.checkout = checkout = cls.directory / "checkout"
        listed = run("git", "ls-files", "-z", cwd=ROOT).split("\0")
        cls.sources = {name for name in listed if (ROOT / name).is_file()}
        for name in cls.sources:
            (checkout / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, checkout / name)
        run("git", "clone", "--quiet", "--no-checkout", "--shared", ROOT, cls.directory / "clone")
        (cls.directory / "clone/.git").rename(checkout / ".git")

        for directory in [checkout, checkout / "packaging", checkout / "crates/ferrite"]:
            run("ferrite", "ctl", "security", "certificates", "app", cwd=directory)
            run("ferrite", "bundle", "create", "db-1", "db-2", "db-3", "--dir", "cluster", cwd=directory)
            for name in ["master.key", ".env"]:
                (directory / name).write_text("secret")
        for name in ["key-with-any-name", ".cargo/credentials.toml", "packaging/helm/values-with-secrets.yaml"]:
            (checkout / name).write_text("secret")
        (cls.directory / "bin").mkdir()
        for name, script in [("cargo", CARGO), ("apt-get", "#!/bin/sh\n")]:
            (cls.directory / "bin" / name).write_text(script)
            (cls.directory / "bin" / name).chmod(0o755)
        cls.stage = cls.compile()
        cls.context = cls.stage / "src"

    @classmethod
    def compile(cls, *options: str) -> pathlib.Path:
        """Returns the root directory of the stage that compiles."""
        stage = ["--file", "packaging/Containerfile", "--target", "build", "--build-arg", "BUILD_IMAGE=debian-base"]
        run(*BUILD, *stage, "--volume", f"{cls.directory}/bin:/usr/local/sbin", *options, "--tag", "stage", cwd=cls.checkout)
        return pathlib.Path(run("buildah", "mount", run("buildah", "from", "--pull-never", "stage").strip()).strip())

    def test_the_context_has_no_keys(self) -> None:
        added = files_in(self.context) - self.sources - {"target/release/ferrite"}
        references = {name for name in added if name in (".git/HEAD", ".git/packed-refs") or name.startswith(".git/refs/heads/")}
        # That file lists a cluster's hosts.
        self.assertEqual(added - references, {"crates/ferrite/cluster/cluster.toml"})

    def test_the_context_has_what_the_build_reads(self) -> None:
        needed = {name for name in self.sources if name.startswith(("crates/", "services/", ".cargo/", "packaging/config/"))}
        self.assertEqual(needed - files_in(self.context), set())
        for source in self.context.glob("*/*/**/*.rs"):
            for name in re.findall(r'"(?:\.\./)*(packaging/[\w./-]+)"', source.read_text()):
                self.assertTrue(source.is_relative_to(self.context / "xtask") or (self.context / name).exists(), (source, name))
        metadata = ["cargo", "metadata", "--offline", "--no-deps", "--format-version=1"]
        members = [len(json.loads(run(*metadata, cwd=root))["workspace_members"]) for root in (self.context, self.checkout)]
        self.assertEqual(members[0], members[1])
        commit = ["git", "rev-parse", "--short=12", "HEAD"]
        self.assertEqual(run(*commit, cwd=self.context), run(*commit, cwd=self.checkout))

    def test_the_services_are_compiled_only_on_request(self) -> None:
        self.assertEqual(os.listdir(self.stage / "programs"), ["ferrite"])
        self.assertEqual((self.stage / "programs/ferrite").read_text(), "build --release --locked -p ferrite-server\n")
        programs = files_in(self.compile("--build-arg", "SERVICES=true") / "programs")
        self.assertEqual(programs, {"ferrite", "ferrite-build-cache", "ferrite-cache-proxy", "ferrite-thumbnails"})
