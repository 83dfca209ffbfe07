//! `dist`: builds the release packages. Those that contain the server all have the same binary.

mod server_packages;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::bindings::{self, Language};
use crate::stage::{self, Outcome, Report};
use crate::workspace::{self, Profile};
use crate::{glibc, needs, pgo, system};

/// Build the release packages in target/dist.
///
/// The tarball and the Debian package contain `ferrite` and the three services, systemd units, shell completions, example
/// configurations, the manual, alert rules, a Grafana dashboard and the Helm chart. The package requires
/// dpkg-dev. packaging/test-install.sh tests both.
///
/// A wheel and an npm package contain only `ferrite`. They and the clients' packages are tested in empty directories. `ferrite`
/// and the clients are linked for glibc 2.28, which requires micromamba.
///
/// The server is built with profile-guided optimization (PGO), trained on key-value workloads, and on SQL through the tidb-server
/// binary that TIDB_SERVER names. Without TIDB_SERVER the SQL training is skipped, and SQL may be slower than with --no-pgo. If
/// the command is interrupted, repeat it: finished stages are reused from target/pgo.
#[derive(clap::Args)]
pub struct Args {
    /// Package the debug build, to test the packaging quickly.
    #[arg(long)]
    dev: bool,
    /// Build the server with LTO only, without PGO.
    #[arg(long)]
    no_pgo: bool,
}

const VERSION: &str = env!("CARGO_PKG_VERSION");
const SYMBOL_VERSIONS: &str = "symbol versions of glibc";
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/ferrite"),
    ("fish", "share/fish/vendor_completions.d/ferrite.fish"),
    ("zsh", "share/zsh/site-functions/_ferrite"),
];
/// Paths in the checkout, and where they go under the installation prefix.
const FILES: [(&str, &str); 12] = [
    ("packaging/systemd", "lib/systemd/system"),
    ("packaging/sysusers.conf", "lib/sysusers.d/ferrite.conf"),
    ("packaging/config", "share/ferrite/config"),
    ("config.example.toml", "share/ferrite/config.example.toml"),
    ("packaging/helm/ferrite", "share/ferrite/helm"),
    ("docs/alerts.yml", "share/ferrite/alerts.yml"),
    ("docs/grafana.json", "share/ferrite/grafana.json"),
    ("docs", "share/doc/ferrite/docs"),
    ("README.md", "share/doc/ferrite/README.md"),
    ("ARCHITECTURE.md", "share/doc/ferrite/ARCHITECTURE.md"),
    ("CHANGELOG.md", "share/doc/ferrite/CHANGELOG.md"),
    ("LICENSE", "share/doc/ferrite/copyright"),
];

pub fn run(args: &Args) -> Result<bool> {
    system::ensure_with(needs::CODECS)?;
    let profile = if args.dev { Profile::Dev } else { Profile::Release };
    let mut report = Report::new("dist");
    let link_flags = match glibc::link_flags() {
        Ok(file) => Some(file),
        Err(error) => {
            eprintln!("warning: the packages will require this machine's glibc: {error:#}");
            report.stage(SYMBOL_VERSIONS, || Outcome::missing(error));
            None
        }
    };
    let mut packages = workspace::SERVICES.to_vec();
    let server = if args.dev || args.no_pgo {
        packages.push("ferrite-server");
        workspace::binary(profile, "ferrite")
    } else {
        pgo::build(&mut report, link_flags.as_deref())?
    };
    if !report.has_failed() {
        report.stage("build", || {
            bindings::build_libraries(profile, &packages, link_flags.as_deref()).map(|()| Outcome::Passed)
        });
    }
    if !report.has_failed() && link_flags.is_some() {
        report.stage(SYMBOL_VERSIONS, || check_symbols(&server, profile));
    }
    if report.has_failed() {
        return Ok(report.finish());
    }

    let out = workspace::empty_dir(workspace::target().join("dist"))?;
    let staging = out.join("staging");
    let name = format!("ferrite-{VERSION}-linux-{}", std::env::consts::ARCH);
    let prefix = staging.join(&name);
    install(&server, profile, &prefix)?;

    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--mode=u=rwX,go=rX", "--sort=name", "-czf"]);
    report.command(
        "tarball",
        tar.arg(out.join(format!("{name}.tar.gz"))).arg(&name).current_dir(&staging),
    );
    report.stage("Debian package", || debian(&prefix, &staging, &out));
    fs::remove_dir_all(staging)?;
    // C and C++ share an archive.
    for language in [Language::C, Language::Python, Language::Java, Language::Node] {
        let name = format!("packages for {}", language.name());
        report.stage(&name, || language_packages(language, &server, profile, &out));
    }
    report.notes.push(format!("output directory: {}", out.display()));
    Ok(report.finish())
}

fn check_symbols(server: &Path, profile: Profile) -> Result<Outcome> {
    glibc::check(server)?;
    for library in bindings::libraries(profile) {
        glibc::check(&library)?;
    }
    Ok(Outcome::Passed)
}

fn language_packages(language: Language, server: &Path, profile: Profile, out: &Path) -> Result<Outcome> {
    if let Err(error) = Language::require_all(&[language]) {
        return Outcome::missing(error);
    }
    let client = bindings::package::make_and_try(profile, language, server, out)?;
    server_packages::make_and_try(language, server, client, out)?;
    Ok(Outcome::Passed)
}

fn install(server: &Path, profile: Profile, prefix: &Path) -> Result<()> {
    // Symbols stay, because the profiler needs them.
    copy(server, &prefix.join("bin/ferrite"))?;
    for service in workspace::SERVICES {
        copy(&workspace::binary(profile, service), &prefix.join("bin").join(service))?;
    }
    for (from, to) in FILES {
        copy(&workspace::root().join(from), &prefix.join(to))?;
    }
    for (shell, to) in COMPLETIONS {
        let script = stage::output(Command::new(prefix.join("bin/ferrite")).args(["completions", shell]))?;
        write(&prefix.join(to), &script)?;
    }
    Ok(())
}

/// Moves `prefix` into a package tree and builds the package in `out`.
fn debian(prefix: &Path, staging: &Path, out: &Path) -> Result<Outcome> {
    if !system::has("dpkg") {
        return Ok(Outcome::Skipped("this system does not use dpkg".into()));
    }
    system::ensure_with(&[("dpkg-shlibdeps", "dpkg-dev")])?;
    let (root, packaging) = (staging.join("debian/ferrite"), workspace::root().join("packaging"));
    copy(&packaging.join("debian"), &root.join("DEBIAN"))?;
    copy(&packaging.join("config"), &root.join("etc/ferrite"))?;
    fs::rename(prefix, root.join("usr"))?;
    let zsh = root.join("usr/share/zsh");
    fs::rename(zsh.join("site-functions"), zsh.join("vendor-completions"))?;

    // dpkg-shlibdeps runs only in a directory that looks like a source package.
    write(&staging.join("debian/control"), "Source: ferrite\n")?;
    let binaries = workspace::programs().map(|program| root.join("usr/bin").join(program));
    let libraries = stage::output(Command::new("dpkg-shlibdeps").arg("-O").args(binaries).current_dir(staging))?;
    let architecture = stage::output(Command::new("dpkg").arg("--print-architecture"))?;
    let control = fs::read_to_string(root.join("DEBIAN/control"))?
        .replace("@VERSION@", VERSION)
        .replace("@ARCHITECTURE@", architecture.trim())
        .replace("@LIBRARIES@", libraries.trim().trim_start_matches("shlibs:Depends="));
    write(&root.join("DEBIAN/control"), &control)?;
    stage::must(Command::new("chmod").args(["-R", "u=rwX,go=rX,a-s"]).arg(&root))?;
    stage::run(
        Command::new("dpkg-deb")
            .args(["--root-owner-group", "-Zgzip", "-z6", "--build"])
            .arg(root)
            .arg(out),
    )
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
