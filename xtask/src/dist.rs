//! `dist`: builds the release packages. Those that contain the server all have the same binary.

mod server_packages;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::bindings::{self, Language};
use crate::stage::{self, Outcome, Report};
use crate::target::{Build, Target};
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
    let target = args.target;
    system::ensure_with(if target.is_host() { needs::CODECS } else { target.needs() })?;
    let profile = if args.dev { Profile::Dev } else { Profile::Release };
    let build = Build { profile, target };
    let mut report = Report::new("dist");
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
    let staging = out.join("staging");
    let name = format!("ferrite-{VERSION}-linux-{}", target.arch());
    let prefix = staging.join(&name);
    install(target, &server, &build.file(""), &prefix)?;

    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--mode=u=rwX,go=rX", "--sort=name", "-czf"]);
    report.command(
        "tarball",
        tar.arg(out.join(format!("{name}.tar.gz"))).arg(&name).current_dir(&staging),
    );
    report.stage("Debian package", || {
        if !system::has("dpkg") {
            return Ok(Outcome::Skipped("this system does not use dpkg".into()));
        }
        debian(target, &prefix, &staging, &out).map(|_| Outcome::Passed)
    });
    fs::remove_dir_all(staging)?;
    // C and C++ share an archive.
    for language in [Language::C, Language::Python, Language::Java, Language::Node] {
        let name = format!("packages for {}", language.name());
        report.stage(&name, || language_packages(language, &server, build, &out));
    }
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
    let package = debian(Target::HOST, &prefix, &staging, out)?;
    fs::remove_dir_all(staging)?;
    Ok(package)
}

/// The services are not cross-compiled, because nothing tests them under emulation.
fn services(target: Target) -> &'static [&'static str] {
    if target.is_host() { &workspace::SERVICES } else { &[] }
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
    let client = bindings::package::make_and_try(build, language, server, out)?;
    server_packages::make_and_try(language, build.target, server, client, out)?;
    Ok(Outcome::Passed)
}

/// `binaries` is the directory of the services.
fn install(target: Target, server: &Path, binaries: &Path, prefix: &Path) -> Result<()> {
    // Symbols stay, because the profiler needs them.
    copy(server, &prefix.join("bin/ferrite"))?;
    for (from, to) in FILES {
        copy(&workspace::root().join(from), &prefix.join(to))?;
    }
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

/// Moves `prefix` into a package tree, builds the package in `out`, and returns it.
fn debian(target: Target, prefix: &Path, staging: &Path, out: &Path) -> Result<PathBuf> {
    let (root, packaging) = (staging.join("debian/ferrite"), workspace::root().join("packaging"));
    copy(&packaging.join("debian"), &root.join("DEBIAN"))?;
    copy(&packaging.join("config"), &root.join("etc/ferrite"))?;
    fs::rename(prefix, root.join("usr"))?;
    let zsh = root.join("usr/share/zsh");
    fs::rename(zsh.join("site-functions"), zsh.join("vendor-completions"))?;

    let control = fs::read_to_string(root.join("DEBIAN/control"))?
        .replace("@VERSION@", VERSION)
        .replace("@ARCHITECTURE@", target.debian_arch())
        .replace("@LIBRARIES@", &debian_dependencies(target, &root.join("usr/bin"), staging)?);
    write(&root.join("DEBIAN/control"), &control)?;
    stage::must(Command::new("chmod").args(["-R", "u=rwX,go=rX,a-s"]).arg(&root))?;
    let package = out.join(format!("ferrite_{VERSION}_{}.deb", target.debian_arch()));
    let mut pack = Command::new("dpkg-deb");
    stage::must(
        pack.args(["--root-owner-group", "-Zgzip", "-z6", "--build"])
            .arg(root)
            .arg(&package),
    )?;
    Ok(package)
}

/// Returns the Debian packages with the libraries that the programs in `bin` require.
fn debian_dependencies(target: Target, bin: &Path, staging: &Path) -> Result<String> {
    if !target.is_host() {
        // dpkg knows only the installed architecture.
        let minor = glibc::required_minor(&bin.join("ferrite"))?;
        return Ok(format!("libc6 (>= 2.{minor}), libgcc-s1 | libgcc1"));
    }
    system::ensure_with(&[("dpkg-shlibdeps", "dpkg-dev")])?;
    // dpkg-shlibdeps runs only in a directory that looks like a source package.
    write(&staging.join("debian/control"), "Source: ferrite\n")?;
    let binaries = workspace::programs().map(|program| bin.join(program));
    let libraries = stage::output(Command::new("dpkg-shlibdeps").arg("-O").args(binaries).current_dir(staging))?;
    Ok(libraries.trim().trim_start_matches("shlibs:Depends=").to_owned())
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
