//! The paths of the checkout, the target directory, the cache and the built binaries.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::stage;

/// Selecting this package with another makes cargo reuse the dependencies of the workspace build.
pub const FEATURES: &str = "ferrite-features";
/// The tests on real processes that `cargo test` leaves out.
pub const CLUSTER_TESTS: &str = "ferrite-cluster-tests";
/// The tests and the load generator that use the `tikv-client` crate.
pub const TIKV_CLIENT_TESTS: &str = "ferrite-tikv-client-tests";
/// The environment variable that enables LTO for the packages. Thin LTO runs on all cores, and fat LTO on one.
pub const LTO: [(&str, &str); 1] = [("CARGO_PROFILE_RELEASE_LTO", "thin")];
/// Each is the name of a package and of its binary.
pub const SERVICES: [&str; 3] = ["ferrite-build-cache", "ferrite-cache-proxy", "ferrite-thumbnails"];

/// The binaries that users install.
pub fn programs() -> impl Iterator<Item = &'static str> {
    std::iter::once("ferrite").chain(SERVICES)
}

/// Returns the root of the checkout, which is the parent of xtask's directory. It is read at run time, because checkouts may
/// share a target directory and therefore this binary.
pub fn root() -> &'static Path {
    static ROOT: OnceLock<PathBuf> = OnceLock::new();
    ROOT.get_or_init(|| {
        let manifest = env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
        Path::new(&manifest).parent().expect("xtask is in the workspace").to_owned()
    })
}

/// Whether this is an unattended run.
pub fn in_ci() -> bool {
    env::var("CI").is_ok_and(|value| value == "true" || value == "1")
}

/// Returns the cache that all checkouts share. It holds tools and, in CI, the target directory.
pub fn cache() -> PathBuf {
    let base = env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    let base = base.or_else(|| env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache")));
    base.unwrap_or_else(env::temp_dir).join("ferrite")
}

/// Returns cargo's target directory.
pub fn target() -> PathBuf {
    match env::var_os("CARGO_TARGET_DIR") {
        Some(dir) => root().join(dir),
        None if in_ci() => cache().join("target"),
        None => root().join("target"),
    }
}

/// The file in which the tests started by this process record their skips.
pub fn skip_log() -> PathBuf {
    target().join(format!("skips-{}.log", std::process::id()))
}

/// Sets the directory and environment for cargo, or for a tool that runs cargo.
pub fn configure(command: &mut Command) {
    command
        .current_dir(root())
        .env("CARGO_TARGET_DIR", target())
        .env("FERRITE_TEST_RCLONE", cache().join("tools/rclone/bin/rclone"))
        .env(
            "FERRITE_TEST_AZURITE",
            cache().join("tools/azurite/node_modules/.bin/azurite-blob"),
        )
        .env(testkit::SKIP_LOG, skip_log());
    // ring's build script tracks these variables. Passing on xtask's own would rebuild it after every direct use of cargo.
    for (name, _) in env::vars_os().filter(|(name, _)| is_of_package(&name.to_string_lossy())) {
        command.env_remove(name);
    }
}

/// Returns a cargo command that runs in the checkout.
pub fn cargo(arguments: &[&str]) -> Command {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    configure(command.args(arguments));
    command
}

/// Runs git in the checkout and returns its output.
pub fn git(arguments: &[&str]) -> Result<String> {
    stage::output(Command::new("git").args(arguments).current_dir(root()))
}

/// Whether cargo sets this variable for the package that it runs.
fn is_of_package(variable: &str) -> bool {
    ["CARGO_PKG_", "CARGO_MANIFEST_"]
        .iter()
        .any(|start| variable.starts_with(start))
}

/// How a binary is built.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    Dev,
    Release,
}

impl Profile {
    /// The name of cargo's output directory.
    pub fn dir_name(self) -> &'static str {
        match self {
            Profile::Dev => "debug",
            Profile::Release => "release",
        }
    }

    /// The cargo flags for building named packages with this profile.
    pub fn flags(self) -> &'static [&'static str] {
        match self {
            Profile::Dev => &["--package", FEATURES],
            Profile::Release => &["--release"],
        }
    }
}

/// Returns the path of one of our built binaries.
pub fn binary(profile: Profile, name: &str) -> PathBuf {
    target().join(profile.dir_name()).join(name)
}

/// The command that builds `packages`.
pub fn build(profile: Profile, packages: &[&str]) -> Command {
    let mut command = cargo(&["build", "--locked"]);
    command.args(profile.flags());
    for package in packages {
        command.args(["--package", package]);
    }
    command
}

/// Creates `dir`, or empties it if it exists.
pub fn empty_dir(dir: PathBuf) -> Result<PathBuf> {
    if dir.exists() {
        std::fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))?;
    }
    std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    Ok(dir)
}

/// Returns the absolute path of the file that an environment variable names, or `None` if it is unset.
pub fn file_from_env(variable: &str) -> Result<Option<PathBuf>> {
    let Some(path) = env::var_os(variable).map(PathBuf::from) else {
        return Ok(None);
    };
    ensure!(path.is_file(), "{variable}={} is not a file", path.display());
    Ok(Some(std::path::absolute(path)?))
}

pub fn read_json(path: &Path) -> Result<Value> {
    let text = std::fs::read(path).with_context(|| format!("read {}", path.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("parse {}", path.display()))
}

/// A kill or a full disk leaves the previous contents.
pub fn save_json(path: &Path, value: &Value) -> Result<()> {
    let next = path.with_extension("new");
    let saved = std::fs::write(&next, value.to_string()).and_then(|()| std::fs::rename(&next, path));
    saved.with_context(|| format!("write {}", path.display()))
}
