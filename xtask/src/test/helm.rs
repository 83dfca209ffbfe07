//! The Helm chart's test, in `tests/helm`.

use std::process::Command;

use anyhow::{Context, Result};

use crate::stage::{self, Report};
use crate::workspace::{self, Profile};
use crate::{system, tools};

/// A program from each conda-forge package.
const TOOLS: [(&str, &str); 4] = [
    ("etcd", "etcd=3.4.16"),
    ("helm", "kubernetes-helm=4.2.0"),
    ("kube-apiserver", "kubernetes-server=1.34.3"),
    ("kubectl", "kubernetes-client=1.34.3"),
];

pub fn build_and_run(report: &mut Report) -> Result<()> {
    system::ensure_with(&[("curl", "curl"), ("ip", "iproute2"), ("python3", "python3")])?;
    stage::must(&mut workspace::build(Profile::Dev, &["ferrite-server"]))?;
    let mut programs = vec![workspace::binary(Profile::Dev, "ferrite")];
    for (program, package) in TOOLS {
        programs.push(tools::conda(program, package)?);
    }
    let inherited = std::env::var_os("PATH").context("PATH is not set")?;
    let dirs = programs.iter().filter_map(|program| Some(program.parent()?.to_owned()));
    let path = std::env::join_paths(dirs.chain(std::env::split_paths(&inherited)))?;

    // The test has a network and mounts of its own, and its processes end with it.
    let mut test = Command::new("unshare");
    test.args(["--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]);
    test.args(["python3", "-m", "unittest", "-v"]).env("PATH", path);
    report.command("Helm chart", test.current_dir(workspace::root().join("tests/helm")));
    Ok(())
}
