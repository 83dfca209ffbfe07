//! Installs what the tests require before the workspace is compiled, and determines which tests this machine can run.
//!
//! Only a C compiler and make are mandatory. Anything else that cannot be installed is reported at once, and the tests that
//! require it are skipped. In CI it is a failure.

use std::path::PathBuf;

use anyhow::Result;

use super::{Part, clients, dashboard};
use crate::bindings::{self, Language};
use crate::needs::{self, Need};
use crate::packages::{self, Package};
use crate::scope::Scope;
use crate::stage::{Outcome, Report};
use crate::{dpdk, system, tools, workspace};

/// The workspace packages that this machine cannot build or test.
#[derive(Default)]
pub struct Available {
    unbuilt: Vec<String>,
    /// Built, but not tested.
    untested: Vec<String>,
}

impl Available {
    pub fn can_test(&self, package: &Package) -> bool {
        !self.unbuilt.contains(&package.name) && !self.untested.contains(&package.name)
    }

    pub fn builds_services(&self) -> bool {
        !self.unbuilt.iter().any(|name| workspace::SERVICES.contains(&name.as_str()))
    }

    /// The cargo flags that select every package that can be built.
    pub fn workspace(&self) -> Vec<String> {
        let excluded = self.unbuilt.iter().map(|name| format!("--exclude={name}"));
        std::iter::once("--workspace".to_owned()).chain(excluded).collect()
    }

    /// The cargo flags that select every package that can be tested, except those that `cargo test` selects.
    pub fn beyond_default(&self, packages: &[Package]) -> Vec<String> {
        let is_selected = |package: &&Package| !package.is_default && self.can_test(package);
        packages::flags(packages.iter().filter(is_selected))
    }

    /// Checks each package with `ensure`, and reports those whose tests are skipped.
    fn of(report: &mut Report, packages: &[Package], ensure: impl Fn(&[Need]) -> Result<()>) -> Available {
        let mut available = Available::default();
        for Package { name, .. } in packages {
            let ensure = |needs: &[Need]| if needs.is_empty() { Ok(()) } else { ensure(needs) };
            let (list, error) = match (ensure(needs::of_build(name)), ensure(&needs::of_tests(name))) {
                (Err(error), _) => (&mut available.unbuilt, error),
                (_, Err(error)) => (&mut available.untested, error),
                _ => continue,
            };
            eprintln!("the tests of {name} cannot run: {error:#}");
            list.push(name.clone());
            report.stage(&format!("tests of {name}"), || Outcome::missing(error));
        }
        available
    }
}

/// Installs the prerequisites of the build and of `parts`, as a stage.
pub(super) fn install_all(report: &mut Report, scope: &Scope, parts: &[Part]) -> Result<Available> {
    system::ensure()?;
    let packages = packages::all()?;
    report.stage("prerequisites", || {
        let mut all = [needs_of(&packages), needs::of_docs(), dashboard::needs(), dpdk::needs()].concat();
        all.extend(Language::ALL.iter().flat_map(|language| language.needs()));
        all.extend([needs::GO, needs::VENV]);
        optional(system::ensure_with(&all))?;
        parts.iter().copied().try_for_each(install_tools)?;
        if parts.contains(&Part::Rust) && !scope.is_ci {
            optional(tools::azurite())?;
        }
        Ok(Outcome::Passed)
    });
    Ok(Available::of(report, &packages, system::ensure_with))
}

/// Installs the prerequisites of the Rust tests of `packages`.
pub fn install(report: &mut Report, packages: &[Package]) -> Result<Available> {
    system::ensure()?;
    optional(system::ensure_with(&needs_of(packages)))?;
    if packages.iter().any(|package| package.name == workspace::CLUSTER_TESTS) {
        optional(tools::s3_server())?;
        optional(tools::azurite())?;
    }
    Ok(Available::of(report, packages, system::ensure_with))
}

pub fn nextest() -> Result<PathBuf> {
    tools::cargo_tool("cargo-nextest", "0.9.132")
}

/// Installs what `part` requires besides system packages.
fn install_tools(part: Part) -> Result<()> {
    match part {
        Part::Rust => optional(tools::s3_server()).and_then(|()| optional(nextest())),
        Part::Bindings => {
            optional(bindings::install_gevent())?;
            optional(bindings::install_gunicorn_and_foundationdb())?;
            optional(bindings::fixtures::install_pytest())?;
            optional(tools::junit())
        }
        Part::ClientGo => optional(clients::install_go()),
        Part::RedisLibraries => optional(clients::redis_libraries()),
        Part::Openapi => optional(clients::openapi_command(0)),
        Part::Dashboard => optional(dashboard::install()),
        Part::Simulations | Part::Growth | Part::Cli | Part::Manual | Part::External | Part::Doctests | Part::Dpdk => Ok(()),
    }
}

fn needs_of(packages: &[Package]) -> Vec<Need> {
    let of = |name| [needs::of_build(name), &needs::of_tests(name), &needs::of_optional_tests(name)].concat();
    packages.iter().flat_map(|package| of(&package.name)).collect()
}

/// Turns a failed installation into a warning, except in CI.
fn optional<T>(installed: Result<T>) -> Result<()> {
    match installed {
        Ok(_) => {}
        Err(error) if workspace::in_ci() => return Err(error),
        Err(error) => eprintln!("warning: some tests will be skipped: {error:#}"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_program_excludes_only_the_packages_that_require_it() {
        let packages = packages::all().unwrap();
        let without = |missing: &str| {
            Available::of(&mut Report::new("test"), &packages, |needs| {
                anyhow::ensure!(needs.iter().all(|(program, _)| *program != missing), "{missing} is missing");
                Ok(())
            })
        };
        assert_eq!(without("c++").workspace(), ["--workspace", "--exclude=ferrite-thumbnails"]);
        assert_eq!(without("memcached").workspace(), ["--workspace"]);
        let tested = without("memcached").beyond_default(&packages);
        let is_tested = |name| tested.contains(&format!("--package=ferrite-{name}"));
        assert_eq!(["cache-proxy", "engine", "thumbnails"].map(is_tested), [false, false, true]);
        let without_etcd = without("etcd");
        assert!(packages.iter().all(|package| without_etcd.can_test(package)));
    }
}
