//! `dist`: builds the release packages. Those that contain the server all have the same binary.

mod debian;
mod install_page;
pub mod licenses;
mod manual;
mod notices;
mod server_packages;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use self::licenses::Contents;
use crate::bindings::{self, Language};
use crate::stage::{self, Outcome, Report};
use crate::target::{Build, Target};
use crate::workspace::{self, Profile};
use crate::{glibc, needs, pgo, system, tools};

/// Build the release packages in target/dist.
///
/// The tarball and the Debian package contain `ferrite` and the three services, systemd units, shell completions, example
/// configurations, the manual, alert rules, a Grafana dashboard and the Helm chart. The package requires
/// dpkg-dev. packaging/test-install.sh tests both.
///
/// A wheel and an npm package contain only `ferrite`. `ferrite` and the clients are linked for glibc 2.28, which requires
/// micromamba.
///
/// Every package must contain our license and its third-party notices, and install with the commands of the manual. For the
/// tarball and the Debian package, that test requires root. It uses a disposable copy of this system.
///
/// The server is built with profile-guided optimization (PGO). The training needs no TiDB, but adds SQL workloads if TIDB_SERVER
/// names a tidb-server binary. If the command is interrupted, repeat it: finished stages are reused from target/pgo.
#[derive(clap::Args)]
pub struct Args {
    /// Package the debug build, to test the packaging quickly.
    #[arg(long)]
    dev: bool,
    /// Build the server with LTO only, without PGO.
    #[arg(long)]
    no_pgo: bool,
    /// Packages for another architecture go to target/TARGET/dist, and have neither PGO nor the services.
    #[arg(long, value_enum, default_value_t = Target::HOST)]
    target: Target,
    /// Only regenerate the third-party notices in packaging/notices, after a change of dependencies.
    #[arg(long, conflicts_with_all = ["dev", "no_pgo", "target"])]
    notices: bool,
}

const VERSION: &str = env!("CARGO_PKG_VERSION");
const SYMBOL_VERSIONS: &str = "symbol versions of glibc";
const NOTICES: &str = "third-party notices";
/// The directory of the manual and the licenses, under the installation prefix.
const DOC_DIR: &str = "share/doc/ferrite";
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/ferrite"),
    ("fish", "share/fish/vendor_completions.d/ferrite.fish"),
    ("zsh", "share/zsh/site-functions/_ferrite"),
];
/// Paths in the checkout, and where they go under the installation prefix.
const FILES: [(&str, &str); 7] = [
    ("packaging/systemd", "lib/systemd/system"),
    ("packaging/sysusers.conf", "lib/sysusers.d/ferrite.conf"),
    ("packaging/config", "share/ferrite/config"),
    ("config.example.toml", "share/ferrite/config.example.toml"),
    ("packaging/helm/ferrite", "share/ferrite/helm"),
    ("docs/alerts.yml", "share/ferrite/alerts.yml"),
    ("docs/grafana.json", "share/ferrite/grafana.json"),
];

pub fn run(args: &Args) -> Result<bool> {
    let mut report = Report::new("dist");
    report.stage(NOTICES, if args.notices { notices::update } else { notices::check });
    if args.notices || report.has_failed() {
        return Ok(report.finish());
    }
    let target = args.target;
    system::ensure_with(if target.is_host() { needs::CODECS } else { target.needs() })?;
    let profile = if args.dev { Profile::Dev } else { Profile::Release };
    let build = Build { profile, target };
    let link_flags = match glibc::link_flags(target) {
        Ok(file) => Some(file),
        Err(error) => {
            eprintln!("warning: the packages will require this machine's glibc: {error:#}");
            report.stage(SYMBOL_VERSIONS, || Outcome::missing(error));
            None
        }
    };
    let mut packages = services(target).to_vec();
    // A profile fits only the target that was trained.
    let server = if args.dev || args.no_pgo || !target.is_host() {
        packages.push("ferrite-server");
        build.file("ferrite")
    } else {
        pgo::build(&mut report, link_flags.as_deref())?
    };
    if !report.has_failed() {
        report.stage("build", || {
            bindings::build_libraries(build, &packages, link_flags.as_deref()).map(|()| Outcome::Passed)
        });
    }
    if !report.has_failed() && link_flags.is_some() {
        report.stage(SYMBOL_VERSIONS, || check_symbols(&server, build));
    }
    if report.has_failed() {
        return Ok(report.finish());
    }

    let out = workspace::empty_dir(target.dir().join("dist"))?;
    archives(&mut report, &server, build, &out)?;
    // C and C++ share an archive.
    for language in [Language::C, Language::Python, Language::Java, Language::Node] {
        let name = format!("packages for {}", language.name());
        report.stage(&name, || language_packages(language, &server, build, &out));
    }
    report.stage("licenses of the packages", || {
        licenses::check_artifacts(target, &out)?;
        licenses::check_sources().map(|()| Outcome::Passed)
    });
    if !target.is_host() {
        let note = "the server and the C client ran under QEMU; the packages for Python, Java and Node did not run";
        report.notes.push(note.to_owned());
    }
    report.notes.push(format!("output directory: {}", out.display()));
    Ok(report.finish())
}

/// Packs the server and the services in the directory `binaries` into a Debian package in `out`, and returns it.
pub fn debian_of(binaries: &Path, out: &Path) -> Result<PathBuf> {
    let staging = workspace::empty_dir(out.join("staging"))?;
    let prefix = staging.join("prefix");
    install(Target::HOST, &binaries.join("ferrite"), binaries, &prefix)?;
    let package = debian::build(Target::HOST, &prefix, &staging, out)?;
    fs::remove_dir_all(staging)?;
    Ok(package)
}

/// The services are not cross-compiled, because nothing tests them under emulation.
fn services(target: Target) -> &'static [&'static str] {
    if target.is_host() { &workspace::SERVICES } else { &[] }
}

/// Builds the tarball and the Debian package in `out`, and checks them.
fn archives(report: &mut Report, server: &Path, build: Build, out: &Path) -> Result<()> {
    let (target, staging) = (build.target, out.join("staging"));
    let name = format!("ferrite-{VERSION}-linux-{}", target.arch());
    let prefix = staging.join(&name);
    install(target, server, &build.file(""), &prefix)?;
    report.stage("links of the manual", || manual::check_links(&prefix.join(DOC_DIR)));

    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--mode=u=rwX,go=rX", "--sort=name", "-czf"]);
    report.command(
        "tarball",
        tar.arg(out.join(format!("{name}.tar.gz"))).arg(&name).current_dir(&staging),
    );
    if target.is_host() {
        report.stage("install the tarball", || install_page::tarball(out));
    }
    let mut built = None;
    report.stage("Debian package", || {
        if !system::has("dpkg") {
            return Ok(Outcome::Skipped("this system does not use dpkg".into()));
        }
        built = Some(debian::build(target, &prefix, &staging, out)?);
        Ok(Outcome::Passed)
    });
    if let Some(package) = built {
        report.stage("lintian", || debian::lint(&package));
        if target.is_host() {
            report.stage("install the Debian package", || install_page::debian(out));
        }
    }
    Ok(fs::remove_dir_all(staging)?)
}

fn check_symbols(server: &Path, build: Build) -> Result<Outcome> {
    glibc::check(server)?;
    for library in bindings::libraries(build) {
        glibc::check(&library)?;
    }
    Ok(Outcome::Passed)
}

fn language_packages(language: Language, server: &Path, build: Build, out: &Path) -> Result<Outcome> {
    if let Err(error) = Language::require_all(&[language]) {
        return Outcome::missing(error);
    }
    bindings::package::make_and_try(build, language, server, out)?;
    server_packages::make(language, build.target, server, out)?;
    if language == Language::Python {
        // twine expands the pattern.
        let mut twine = Command::new(tools::python("twine", tools::TWINE)?.join("twine"));
        stage::must(twine.args(["check", "--strict", "*.whl"]).current_dir(out))?;
    }
    if build.target.is_host() {
        install_page::language(language, server, out)?;
    }
    Ok(Outcome::Passed)
}

/// `binaries` is the directory of the services.
fn install(target: Target, server: &Path, binaries: &Path, prefix: &Path) -> Result<()> {
    // Symbols stay, because the profiler needs them.
    copy(server, &prefix.join("bin/ferrite"))?;
    for (from, to) in FILES {
        copy(&workspace::root().join(from), &prefix.join(to))?;
    }
    Contents::of_archives(target).add_licenses(&prefix.join(DOC_DIR))?;
    manual::install(&prefix.join(DOC_DIR))?;
    for service in workspace::SERVICES {
        if services(target).contains(&service) {
            copy(&binaries.join(service), &prefix.join("bin").join(service))?;
        } else {
            fs::remove_file(prefix.join(format!("lib/systemd/system/{service}.service")))?;
        }
    }
    let server = target.runnable(server)?;
    for (shell, to) in COMPLETIONS {
        let script = stage::output(Command::new(&server).args(["completions", shell]))?;
        write(&prefix.join(to), &script)?;
    }
    Ok(())
}

/// Returns the files in `dir` and its subdirectories, sorted.
fn files_below(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("read {}", dir.display()))? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            files.extend(files_below(&entry.path())?);
        } else {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

fn write(path: &Path, text: &str) -> Result<()> {
    create_parent(path)?;
    fs::write(path, text).with_context(|| format!("write {}", path.display()))
}

/// Copies a file or a directory tree, and follows symbolic links.
fn copy(from: &Path, to: &Path) -> Result<()> {
    create_parent(to)?;
    stage::output(Command::new("cp").arg("-RLT").arg(from).arg(to)).map(drop)
}

fn create_parent(path: &Path) -> Result<()> {
    Ok(fs::create_dir_all(path.parent().context("the path has no parent")?)?)
}
