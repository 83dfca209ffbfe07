//! The ABI as C sees it: the header is what the sources say, and a C program runs against a database.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use conformance::playground::{self, Playground};

/// The package's folder: told at run time, as checkouts may share a target directory.
fn here() -> &'static Path {
    static HERE: LazyLock<PathBuf> = LazyLock::new(|| std::env::current_dir().expect("a folder"));
    &HERE
}

/// The folder of this build's binaries.
fn built() -> PathBuf {
    let test = std::env::current_exe().expect("this binary");
    test.ancestors().nth(2).expect("lies in <target>/<profile>/deps").to_owned()
}

fn compile(dir: &Path, libraries: &[&str]) -> PathBuf {
    let program = dir.join(format!("abi{}", libraries.len()));
    let mut command = Command::new(std::env::var_os("CC").unwrap_or_else(|| "cc".into()));
    command.args(["-std=c11", "-Wall", "-Wextra", "-Werror", "-O1", "-I"]);
    command
        .arg(here().join("include"))
        .arg(here().join("tests/abi.c"))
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
    let ferrite = playground::ferrite().expect("is built");
    // Where cargo puts what a test depends on.
    let built = built().join("deps");
    let dynamic = built.join("libferrite_client.so").display().to_string();
    let fixed = built.join("libferrite_client.a").display().to_string();
    for libraries in [&[dynamic.as_str()][..], &[&fixed, "-lm", "-ldl"]] {
        // Each its own: the program counts on an empty one.
        let database = Playground::start(&ferrite, &["--api-version", "v2"]).expect("starts");
        let mut command = Command::new(compile(dir.path(), libraries));
        command.arg(database.pd()).env("LD_LIBRARY_PATH", &built);
        let status = command.status().expect("the program runs");
        assert!(status.success(), "with {libraries:?}: {status}");
    }
}

#[test]
fn the_header_is_fresh() {
    let config = cbindgen::Config::from_file(here().join("cbindgen.toml")).expect("the configuration can be read");
    let bindings = cbindgen::Builder::new().with_config(config).with_crate(here()).generate();
    let mut fresh = Vec::new();
    bindings.expect("the sources can be read").write(&mut fresh);
    let path = here().join("include/ferrite_client.h");
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&path, &fresh).expect("the header can be written");
    }
    let committed = std::fs::read(&path).unwrap_or_default();
    assert!(committed == fresh, "the header is stale: run `cargo xtask codegen`");
}
