//! The Helm chart's test, in `tests/helm`.

use std::path::Path;

use anyhow::Result;

use super::image::Images;
use crate::stage::Report;
use crate::tools;

/// A program from each conda-forge package.
const TOOLS: [(&str, &str); 4] = [
    ("etcd", "etcd=3.4.16"),
    ("helm", "kubernetes-helm=4.2.0"),
    ("kube-apiserver", "kubernetes-server=1.34.3"),
    ("kubectl", "kubernetes-client=1.34.3"),
];

pub fn build_and_run(report: &mut Report, ferrite: Option<&Path>) -> Result<()> {
    let images = Images::new("helm", ferrite, &[])?;
    let mut programs = Vec::new();
    for (program, package) in TOOLS {
        programs.push(tools::conda(program, package)?);
    }
    images.build_default(report);
    if !report.has_failed() {
        report.command("Helm chart", &mut images.unittest("tests/helm", &programs)?);
    }
    Ok(())
}
