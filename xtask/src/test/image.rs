//! The container image's test, in `tests/image`. The Helm chart's test runs the same image.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::stage::{self, Outcome, Report};
use crate::workspace::{self, Profile, SERVICES};
use crate::{needs, new_machine, system, tools};

const NEEDS: [needs::Need; 7] = [
    ("buildah", "buildah"),
    ("curl", "curl"),
    ("debootstrap", "debootstrap"),
    ("ip", "iproute2"),
    ("python3", "python3"),
    ("runc", "runc"),
    needs::GIT,
];
const COMPOSE: &str = "docker-compose=5.5.1";
/// The release of the Containerfile's default base image.
const RELEASE: &str = "bookworm";
/// The image that replaces that default, so that no registry is needed.
const BASE: &str = "debian-base";

/// Images of one server binary, in a storage of their own.
pub struct Images {
    dir: PathBuf,
    ferrite: PathBuf,
}

pub fn build_and_run(report: &mut Report, ferrite: Option<&Path>) -> Result<()> {
    let images = Images::new("image", ferrite, &SERVICES)?;
    let compose = tools::conda("docker-compose", COMPOSE)?;
    let mut test = images.unittest("tests/image", &[compose])?;
    images.build_default(report);
    if !report.has_failed() {
        report.stage("build the image with the services", || {
            if !SERVICES.iter().all(|name| images.ferrite.with_file_name(name).is_file()) {
                return Outcome::missing(anyhow::anyhow!("the services are not beside {}", images.ferrite.display()));
            }
            test.env("FERRITE_IMAGE_SERVICES", "1");
            images.build("ferrite-services", &["--build-arg", "SERVICES=true"])
        });
    }
    if !report.has_failed() {
        report.command("image", &mut test);
    }
    Ok(())
}

impl Images {
    /// Creates an empty storage in the target directory's `name`. Without a finished binary, builds the server and `services`.
    pub fn new(name: &str, finished: Option<&Path>, services: &[&str]) -> Result<Images> {
        ensure!(system::is_root(), "building and running the image requires root");
        system::ensure_with(&NEEDS)?;
        let ferrite = match finished {
            Some(path) => fs::canonicalize(path).with_context(|| format!("find {}", path.display()))?,
            None => {
                services
                    .iter()
                    .try_for_each(|name| system::ensure_with(needs::of_build(name)))?;
                stage::must(&mut workspace::build(Profile::Dev, &[&["ferrite-server"], services].concat()))?;
                workspace::binary(Profile::Dev, "ferrite")
            }
        };
        let dir = workspace::empty_dir(workspace::target().join("containers").join(name))?;
        // Without `skip_mount_home`, a mount could outlive an interrupted run, and keep the directory from being emptied.
        let storage = format!(
            "[storage]\ndriver = 'overlay'\ngraphroot = '{0}/storage'\nrunroot = '{0}/run'\n\
             [storage.options.overlay]\nskip_mount_home = 'true'\n",
            dir.display()
        );
        fs::write(dir.join("storage.conf"), storage)?;
        let images = Images { dir, ferrite };
        images.copy_programs(services)?;
        Ok(images)
    }

    /// Builds the image `ferrite` without options, on a new base image.
    pub fn build_default(&self, report: &mut Report) {
        report.stage("build the image", || {
            let root = tools::cached("image-base", RELEASE, |dir| {
                new_machine::bootstrap(dir, "ca-certificates", RELEASE)
            })?;
            let container = stage::output(&mut self.buildah(&["from", "scratch"]))?;
            stage::must(self.buildah(&["copy", "--quiet", container.trim()]).arg(root).arg("/"))?;
            stage::must(&mut self.buildah(&["commit", "--quiet", "--rm", container.trim(), BASE]))?;
            self.build("ferrite", &[])
        });
    }

    /// Returns a command that runs the Python tests in `dir`, with the server and `programs` on its path.
    pub fn unittest(&self, dir: &str, programs: &[PathBuf]) -> Result<Command> {
        let inherited = std::env::var_os("PATH").context("PATH is not set")?;
        let dirs = programs.iter().filter_map(|program| Some(program.parent()?.to_owned()));
        let path = dirs
            .chain([self.dir.join("programs")])
            .chain(std::env::split_paths(&inherited));

        // The test has a network and mounts of its own, and its processes end with it.
        let mut test = self.command("unshare");
        test.args(["--net", "--pid", "--mount-proc", "--kill-child"]);
        test.args(["python3", "-m", "unittest", "-v"]);
        test.env("PATH", std::env::join_paths(path)?);
        test.env("PYTHONPATH", workspace::root().join("tests/image"));
        test.current_dir(workspace::root().join(dir));
        Ok(test)
    }

    /// Copies the server, and those of `services` that are beside it, so that another build cannot replace them.
    fn copy_programs(&self, services: &[&str]) -> Result<()> {
        let programs = workspace::empty_dir(self.dir.join("programs"))?;
        fs::copy(&self.ferrite, programs.join("ferrite")).with_context(|| format!("copy {}", self.ferrite.display()))?;
        for name in services.iter().filter(|name| self.ferrite.with_file_name(name).is_file()) {
            fs::copy(self.ferrite.with_file_name(name), programs.join(name))?;
        }
        Ok(())
    }

    fn build(&self, tag: &str, options: &[&str]) -> Result<Outcome> {
        let mut build = self.buildah(&["build", "--pull-never", "--isolation", "chroot", "--network", "host"]);
        build.args(["--file", "packaging/Containerfile", "--tag", tag]).args(options);
        build.arg(format!("--build-arg=BASE_IMAGE={BASE}"));
        build.arg(format!("--build-context=programs={}", self.dir.join("programs").display()));
        stage::output(build.current_dir(workspace::root())).map(|_| Outcome::Passed)
    }

    fn buildah(&self, arguments: &[&str]) -> Command {
        let mut command = self.command("buildah");
        command.args(arguments);
        command
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env("CONTAINERS_STORAGE_CONF", self.dir.join("storage.conf"));
        command
    }
}
