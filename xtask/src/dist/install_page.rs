//! Installs the packages with the commands of the manual's installation page, exactly as it shows them.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use super::{VERSION, read};
use crate::bindings::{Language, fixtures, package};
use crate::stage::{self, Outcome};
use crate::{needs, system, tools, workspace};

const PAGE: &str = "docs/operate/install.md";
// How the page's commands start.
const APT: &str = "sudo apt install ";
const TAR: &str = "sudo tar ";
const PIP: &str = "pip install ";
const NPM: &str = "npm install ";
const MAVEN: &str = "mvn ";

/// Installs the tarball in `out` into a disposable copy of this system.
pub fn tarball(out: &Path) -> Result<Outcome> {
    in_system_copy(out, "test_tarball", &block(TAR)?)
}

/// Installs, upgrades, reinstalls and purges the Debian package in `out`, in a disposable copy of this system.
pub fn debian(out: &Path) -> Result<Outcome> {
    in_system_copy(out, "test_debian", &block(APT)?)
}

/// Installs the packages of `language` from `out` into an empty project, and runs an example of its client's page with them.
pub fn language(language: Language, server: &Path, out: &Path) -> Result<()> {
    let project = workspace::empty_dir(workspace::target().join("dist-test"))?;
    // The page writes the directory of the packages as `target/dist` and as `CHECKOUT/target/dist`.
    for parent in ["target", "CHECKOUT/target"] {
        fs::create_dir_all(project.join(parent))?;
        symlink(out, project.join(parent).join("dist"))?;
    }
    match language {
        Language::Python => {
            fixtures::write_example(language, &project)?;
            let (install, pytest) = (line(PIP)?, tools::PYTEST);
            let script = format!(
                "python3 -m venv .venv\n. .venv/bin/activate\n{install}\nferrite --version\npip install {pytest}\n\
                 deactivate\n.venv/bin/pytest test_greeting.py"
            );
            stage::must(shell(&script, &project).env("PIP_QUIET", "1"))?;
        }
        Language::Node => {
            fixtures::write_example(language, &project)?;
            fs::write(project.join("package.json"), "{ \"private\": true }\n")?;
            let script = format!("{}\nnode_modules/.bin/ferrite --version\nnode greeting.test.js", line(NPM)?);
            stage::must(shell(&script, &project).env("npm_config_offline", "true"))?;
        }
        Language::Java => maven(server, &project)?,
        Language::C | Language::Cpp => {}
    }
    Ok(fs::remove_dir_all(project)?)
}

fn maven(server: &Path, project: &Path) -> Result<()> {
    // It keeps Maven's plugins between runs, and our jar out of the user's own repository.
    let repository = workspace::cache().join("tools/maven-repository");
    let installed = workspace::empty_dir(repository.join("io/ferrite/ferrite-client"))?;
    let options = format!("-Dmaven.repo.local={}", repository.display());
    stage::must(shell(&line(MAVEN)?, project).env("MAVEN_OPTS", options))?;
    let jar = installed.join(format!("{VERSION}/ferrite-client-{VERSION}.jar"));
    package::run_first(package::java(&jar), server, project)
}

fn shell(script: &str, dir: &Path) -> Command {
    let mut bash = Command::new("bash");
    bash.args(["-e", "-c", script]).current_dir(dir);
    bash.env_remove("FERRITE_BIN").env_remove(fixtures::RUNNING_SERVER);
    bash
}

fn in_system_copy(out: &Path, test: &str, commands: &str) -> Result<Outcome> {
    if !system::is_root() || !system::has("apt") {
        return Ok(Outcome::Skipped("it requires root, and a system with apt".into()));
    }
    system::ensure_with(needs::SYSTEM_COPY)?;
    let mut unshare = Command::new("unshare");
    unshare.args(["--mount", "--net", "--pid", "--fork", "bash"]);
    unshare.arg(workspace::root().join("xtask/src/dist/system_copy.sh"));
    unshare.arg(workspace::empty_dir(workspace::target().join("dist-test"))?);
    stage::run(unshare.arg(out).args([test, commands]))
}

/// Returns the page's code block that has a command which begins with `start`.
fn block(start: &str) -> Result<String> {
    let page = read(&workspace::root().join(PAGE))?;
    let fenced = page.split("```").skip(1).step_by(2);
    let mut blocks = fenced.filter_map(|block| Some(block.split_once('\n')?.1));
    let found = blocks.find(|block| block.lines().any(|line| line.starts_with(start)));
    Ok(found.with_context(|| format!("{PAGE} has no command {start:?}"))?.to_owned())
}

/// Returns the page's command that begins with `start`.
fn line(start: &str) -> Result<String> {
    Ok(block(start)?.lines().filter(|line| line.starts_with(start)).take(1).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_has_a_command_for_each_package() {
        for (start, file) in [(APT, ".deb"), (TAR, ".tar.gz"), (PIP, ".whl"), (NPM, ".tgz"), (MAVEN, ".jar")] {
            assert!(line(start).unwrap().contains(file), "{start}");
        }
    }
}
