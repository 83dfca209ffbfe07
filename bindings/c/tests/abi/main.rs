//! Checks that the header matches the sources, and runs a C program against a database.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use test_cluster::Playground;

/// Returns the package's directory. It is read at run time, because checkouts may share a target directory.
fn package_dir() -> &'static Path {
    static DIR: LazyLock<PathBuf> = LazyLock::new(|| std::env::current_dir().expect("a folder"));
    &DIR
}

/// Returns the directory of the latest build of the library. `cargo test` leaves it next to the directory of this test.
fn built() -> PathBuf {
    let test = std::env::current_exe().expect("this binary");
    let package = test.ancestors().nth(3).expect("is in <package>/<hash>/out");
    let units = std::fs::read_dir(package).expect("the directory can be listed");
    let dirs = units.map(|unit| unit.expect("an entry").path().join("out"));
    let builds = dirs.filter_map(|dir| Some((dir.join("libferrite_client.so").metadata().ok()?.modified().ok()?, dir)));
    builds.max().expect("cargo builds the library before its tests").1
}

fn compile(dir: &Path, libraries: &[&str]) -> PathBuf {
    let program = dir.join(format!("abi{}", libraries.len()));
    let mut command = Command::new(std::env::var_os("CC").unwrap_or_else(|| "cc".into()));
    command.args(["-std=c23", "-Wall", "-Wextra", "-Werror", "-O1", "-I"]);
    command
        .arg(package_dir().join("include"))
        .arg(package_dir().join("tests/abi.c"))
        .arg("-o")
        .arg(&program);
    command.args(libraries).arg("-lpthread");
    assert!(
        command.status().expect("a C compiler is there").success(),
        "abi.c does not compile"
    );
    program
}

#[test]
fn a_c_program_uses_the_whole_interface() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let ferrite = test_cluster::binary().expect("is built");
    let built = built();
    let dynamic = built.join("libferrite_client.so").display().to_string();
    let archive = built.join("libferrite_client.a").display().to_string();
    for libraries in [&[dynamic.as_str()][..], &[&archive, "-lm", "-ldl"]] {
        // The program expects an empty database.
        let database = Playground::start(&ferrite, &["--api-version", "v2"]).expect("starts");
        let mut command = Command::new(compile(dir.path(), libraries));
        command.arg(database.pd()).env("LD_LIBRARY_PATH", &built);
        let status = command.status().expect("the program runs");
        assert!(status.success(), "with {libraries:?}: {status}");
    }
}

#[test]
fn the_header_is_fresh() {
    let config = cbindgen::Config::from_file(package_dir().join("cbindgen.toml")).expect("the configuration can be read");
    let bindings = cbindgen::Builder::new()
        .with_config(config)
        .with_crate(package_dir())
        .generate();
    let mut fresh = Vec::new();
    bindings.expect("the sources can be read").write(&mut fresh);
    let path = package_dir().join("include/ferrite_client.h");
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&path, &fresh).expect("the header can be written");
    }
    let committed = std::fs::read(&path).unwrap_or_default();
    assert!(committed == fresh, "the header is stale: run `cargo xtask codegen`");
}
