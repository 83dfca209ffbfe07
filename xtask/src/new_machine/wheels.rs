//! `new-machine --wheels`: a new user's first steps with the wheels, in a system without Rust, a compiler or a network.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use super::{Network, bootstrap, enter, first_steps};
use crate::bindings::{Language, fixtures};
use crate::stage::{self, Outcome, Report};
use crate::test::docs;
use crate::{needs, system, tools, workspace};

pub fn run(report: &mut Report, root: &Path, release: &str) -> Result<()> {
    system::ensure_with(&[needs::VENV])?;
    let script = script()?;
    report.stage("create the system", || create(root, release));
    if !report.has_failed() {
        report.command(
            "install, run and test",
            &mut enter(root, None, "root", Network::Loopback, &script),
        );
    }
    Ok(())
}

fn create(root: &Path, release: &str) -> Result<Outcome> {
    let dist = workspace::target().join("dist");
    let mut wheels = Vec::from_iter(fs::read_dir(&dist).into_iter().flatten().flatten().map(|file| file.path()));
    wheels.retain(|path| path.extension().is_some_and(|extension| extension == "whl"));
    ensure!(!wheels.is_empty(), "{} has no wheels; run `cargo xtask dist`", dist.display());
    bootstrap(root, "ca-certificates", release)?;
    stage::must(super::install_toolchains(root).arg("python=3.15"))?;

    let home = root.join("ferrite");
    let to = workspace::empty_dir(home.join("target/dist"))?;
    stage::must(Command::new("cp").args(wheels).arg(to))?;
    let mut pip = Command::new(fixtures::install_pytest()?);
    pip.args(["-m", "pip", "download", "--quiet", "--disable-pip-version-check"]);
    stage::must(pip.arg(tools::PYTEST).arg("--dest").arg(home.join("downloads")))?;
    let transaction = docs::block_after("docs/quick-start.md", "## Run a transaction from Python")?;
    fs::write(home.join("transaction.py"), transaction)?;
    fixtures::write_example(Language::Python, &home)?;
    Ok(Outcome::Passed)
}

/// Returns the README's first commands with the wheels in place of cargo, and then runs the files of [`create`].
fn script() -> Result<String> {
    let block = docs::block_after("docs/operate/install.md", "## With pip")?;
    let install = block.lines().next().unwrap_or_default();
    let commands = first_steps("ferrite")?;
    Ok(format!(
        "python3 -m venv .venv\n. .venv/bin/activate\n{install}\n\
         {commands}test \"$(python transaction.py)\" = 70\n\
         pip install --quiet --no-index --find-links downloads pytest\n\
         pytest test_greeting.py\n"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wheels_replace_cargo_in_the_readme() {
        let script = script().unwrap();
        assert!(script.contains("pip install target/dist/*.whl"), "{script}");
        assert!(script.contains("ferrite server &") && !script.contains("cargo"), "{script}");
    }
}
