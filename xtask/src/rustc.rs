//! Facts about the Rust compiler, and its standard library for other targets.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result};

use crate::{stage, tools, workspace};

const STD_CRATES: &str = "std,panic_unwind,test";
const EMPTY_PACKAGE: &str = "[package]\nname = 'empty'\nedition = '2024'\n[lib]\npath = 'lib.rs'\n[workspace]\n";

/// Returns a field of `rustc -vV`, such as `host`.
pub fn field(name: &str) -> Result<String> {
    let version = ask("-vV")?;
    let value = version.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    Ok(value
        .with_context(|| format!("`rustc -vV` does not print `{name}`"))?
        .to_owned())
}

/// Returns the directory with the toolchain's components.
pub fn components() -> Result<PathBuf> {
    Ok(Path::new(ask("--print=sysroot")?.trim()).join("lib/rustlib"))
}

/// Makes `cargo` compile for `triple`, with `flags` added to the user's `RUSTFLAGS`. They do not apply to build scripts and macros.
///
/// If the toolchain lacks the target's standard library, this builds it from source, once for each compiler.
pub fn set_target(cargo: &mut Command, triple: &str, flags: &[&str]) -> Result<()> {
    let inherited = env::var("RUSTFLAGS").unwrap_or_default();
    let mut flags = Vec::from_iter(inherited.split_whitespace().chain(flags.iter().copied()).map(String::from));
    if !components()?.join(triple).join("lib").is_dir() {
        let sysroot = tools::cached(&format!("std-{triple}"), &(ask("-V")? + STD_CRATES), |dir| {
            build_std(triple, dir)
        })
        .with_context(|| format!("the standard library is missing; run `rustup target add {triple}`"))?;
        flags.push(format!("--sysroot={}", sysroot.display()));
    }
    // The encoded form allows spaces in a path.
    cargo
        .args(["--target", triple])
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    Ok(())
}

/// Only this build has unstable features, so our dependencies cannot detect and use them.
fn build_std(triple: &str, sysroot: &Path) -> Result<()> {
    let package = workspace::empty_dir(sysroot.join("build"))?;
    fs::write(package.join("Cargo.toml"), EMPTY_PACKAGE)?;
    fs::write(package.join("lib.rs"), "")?;
    let mut cargo = workspace::cargo(&[
        "build",
        "--release",
        &format!("-Zbuild-std={STD_CRATES}"),
        "--target",
        triple,
        "--manifest-path",
    ]);
    cargo
        .arg(package.join("Cargo.toml"))
        .env("CARGO_TARGET_DIR", package.join("target"));
    // LTO requires the bitcode.
    cargo.envs([("RUSTC_BOOTSTRAP", "1"), ("CARGO_ENCODED_RUSTFLAGS", "-Cembed-bitcode=yes")]);
    if !components()?.join("src").is_dir() {
        let source = tools::conda_prefix("rust-src", &format!("rust-src={}", field("release")?))?;
        // Cargo has no other setting for source outside the toolchain.
        cargo.env("__CARGO_TESTS_ONLY_SRC_ROOT", source.join("lib/rustlib/src/rust/library"));
    }
    stage::must(&mut cargo)?;
    let libraries = workspace::empty_dir(sysroot.join(format!("lib/rustlib/{triple}/lib")))?;
    for built in fs::read_dir(package.join(format!("target/{triple}/release/build")))? {
        for unit in fs::read_dir(built?.path())? {
            for file in fs::read_dir(unit?.path().join("out"))? {
                let file = file?;
                if file.path().extension().is_some_and(|kind| kind == "rlib" || kind == "rmeta") {
                    fs::rename(file.path(), libraries.join(file.file_name()))?;
                }
            }
        }
    }
    Ok(fs::remove_dir_all(package)?)
}

fn ask(argument: &str) -> Result<String> {
    stage::output(Command::new("rustc").arg(argument).current_dir(workspace::root()))
}
