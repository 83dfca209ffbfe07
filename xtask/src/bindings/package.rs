//! Builds the packages that users install, and tests each in an empty directory against a database.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use testkit::Playground;

use super::languages::{self, Language};
use super::{examples, fixtures};
use crate::dist::licenses::Contents;
use crate::target::{Build, Target};
use crate::wheel::{self, Wheel};
use crate::workspace::{self, Profile};
use crate::{npm, stage, tools};

/// `pyproject.toml` says the same, for an installation from source.
const WHEEL: Wheel = Wheel {
    name: "ferrite_client",
    metadata: "Summary: Client for Ferrite and TiKV: raw key-value operations and transactions\nRequires-Python: >=3.15\n",
    readme: "bindings/python/README.md",
    contents: Contents::Client,
    python: "cp315-abi3",
    entry_points: "[pytest11]\nferrite = ferrite_client.pytest_plugin\n",
};

/// Packages the library that was built last in the directory `to`, tests it against the binary `server`, and returns the package.
///
/// Of another architecture's packages, only that for C is tested. The others would need that architecture's interpreters.
pub fn make_and_try(build: impl Into<Build>, language: Language, server: &Path, to: &Path) -> Result<PathBuf> {
    let build = build.into();
    let package = make(build, language, to)?;
    let sandbox = workspace::empty_dir(workspace::target().join("bindings/tried").join(language.name()))?;
    // Each installs the package, and returns the command that runs the minimal example.
    let first = match language {
        Language::C => c(build.target, &package, &sandbox)?,
        _ if !build.target.is_host() => return Ok(package),
        Language::Cpp => cpp(&package, &sandbox)?,
        Language::Python => python(&package, &sandbox)?,
        Language::Java => java(&package),
        Language::Node => node(&package, &sandbox)?,
    };
    run_first(first, &build.target.runnable(server)?, &sandbox)?;
    eprintln!("the package is {}", package.display());
    Ok(package)
}

/// Runs the command of a minimal example in `dir`, against a database of the binary `server`.
pub fn run_first(mut first: Command, server: &Path, dir: &Path) -> Result<()> {
    let database = Playground::start(server, &[])?;
    // Cargo adds the target directory to this path, which would hide a library that the package lacks.
    first.env_remove("LD_LIBRARY_PATH");
    let output = stage::output(first.current_dir(dir).arg(database.pd()))?;
    ensure!(output.contains("hello"), "the example did not read back its value: {output}");
    Ok(())
}

/// Tests `pip install ./bindings/python`, which compiles the client with maturin, against the binary `server`.
pub fn try_pip_install(profile: Profile, server: &Path) -> Result<()> {
    let sandbox = workspace::empty_dir(workspace::target().join("bindings/tried/pip"))?;
    stage::must(Command::new("python3").args(["-m", "venv"]).arg(sandbox.join("venv")))?;
    let mut pip = Command::new(sandbox.join("venv/bin/pip"));
    workspace::configure(&mut pip);
    let flags = match profile {
        Profile::Dev => "--locked --profile dev",
        Profile::Release => "--locked",
    };
    pip.args(["install", "--quiet", "--disable-pip-version-check"]);
    stage::must(
        pip.args(["./bindings/python", tools::PYTEST])
            .env("MATURIN_PEP517_ARGS", flags),
    )?;
    // The page's test needs the extension, the fixture and its entry point.
    let mut pytest = Command::new(sandbox.join("venv/bin/pytest"));
    pytest.arg(fixtures::write_example(Language::Python, &sandbox)?);
    stage::must(
        pytest
            .current_dir(&sandbox)
            .env("FERRITE_BIN", server)
            .env_remove(fixtures::RUNNING_SERVER),
    )
}

/// Returns the minimal example, which the language's manual page shows.
fn first(language: Language) -> PathBuf {
    examples::folder(language).join("first").with_extension(language.extension())
}

fn make(build: Build, language: Language, to: &Path) -> Result<PathBuf> {
    let staged = workspace::empty_dir(workspace::target().join("bindings/staged"))?;
    match language {
        Language::C | Language::Cpp => archive(build, &staged, to),
        Language::Python => {
            languages::python_package(build, &staged)?;
            WHEEL.pack(&staged, &languages::library(build, "_native"), build.target, to)
        }
        Language::Java => {
            Contents::Client.add_licenses(&staged.join("classes/META-INF"))?;
            languages::jar(build, &staged)?;
            let jar = to.join("ferrite-client.jar");
            languages::copy(&staged.join("ferrite-client.jar"), &jar)?;
            Ok(jar)
        }
        Language::Node => {
            languages::node_package(build, &staged)?;
            npm::pack(&staged, Contents::Client, build.target, to)
        }
    }
}

/// Builds the relocatable archive for C and C++, with headers, libraries and the CMake package.
fn archive(build: Build, staged: &Path, to: &Path) -> Result<PathBuf> {
    let name = format!("ferrite-client-{}-linux-{}", env!("CARGO_PKG_VERSION"), build.target.arch());
    let (configured, root) = (staged.join("build"), staged.join(&name));
    let mut configure = Command::new("cmake");
    configure.arg("-S").arg(workspace::root().join("bindings/cpp"));
    configure.arg("-B").arg(&configured).arg("-DFERRITE_BUILD_TESTS=OFF");
    let libraries = build.file("");
    stage::must(configure.arg(format!("-DFERRITE_LIBRARY_DIR={}", libraries.display())))?;
    stage::must(
        Command::new("cmake")
            .arg("--install")
            .arg(&configured)
            .arg("--prefix")
            .arg(&root),
    )?;
    for library in ["libferrite_client.so", "libferrite_client.a"] {
        languages::strip(build.target, &root.join("lib").join(library))?;
    }
    Contents::Client.add_licenses(&root.join("share/doc/ferrite-client"))?;
    let archive = to.join(format!("{name}.tar.gz"));
    stage::must(Command::new("tar").arg("-czf").arg(&archive).arg("-C").arg(staged).arg(&name))?;
    Ok(archive)
}

fn unpack(archive: &Path, sandbox: &Path) -> Result<PathBuf> {
    let dir = workspace::empty_dir(sandbox.join("unpacked"))?;
    stage::must(
        Command::new("tar")
            .args(["--strip-components=1", "-xzf"])
            .arg(archive)
            .arg("-C")
            .arg(&dir),
    )?;
    Ok(dir)
}

/// Links the static library, without CMake.
fn c(target: Target, package: &Path, sandbox: &Path) -> Result<Command> {
    let unpacked = unpack(package, sandbox)?;
    let program = sandbox.join("first");
    let mut compile = Command::new(target.tool("cc"));
    compile.arg("-I").arg(unpacked.join("include"));
    compile.arg(first(Language::C)).arg("-o").arg(&program);
    compile
        .arg(unpacked.join("lib/libferrite_client.a"))
        .args(["-lpthread", "-lm", "-ldl"]);
    stage::must(&mut compile)?;
    Ok(Command::new(target.runnable(&program)?))
}

/// Uses the package through `find_package`.
fn cpp(package: &Path, sandbox: &Path) -> Result<Command> {
    let unpacked = unpack(package, sandbox)?;
    languages::copy(&first(Language::Cpp), &sandbox.join("first.cpp"))?;
    std::fs::write(sandbox.join("CMakeLists.txt"), CMAKE)?;
    let mut configure = Command::new("cmake");
    configure
        .args(["-S", ".", "-B", "build"])
        .arg(format!("-DCMAKE_PREFIX_PATH={}", unpacked.display()));
    stage::must(configure.current_dir(sandbox))?;
    stage::must(Command::new("cmake").args(["--build", "build"]).current_dir(sandbox))?;
    Ok(Command::new(sandbox.join("build/first")))
}

/// A user's minimal CMake project.
const CMAKE: &str = "cmake_minimum_required(VERSION 4.4)\nproject(first LANGUAGES CXX)\nfind_package(ferrite-client REQUIRED)\n\
                     add_executable(first first.cpp)\ntarget_link_libraries(first ferrite::client)\n";

fn python(package: &Path, sandbox: &Path) -> Result<Command> {
    let bin = wheel::install(&[package.to_owned()], &sandbox.join("venv"))?;
    let mut command = Command::new(bin.join("python"));
    command.arg(first(Language::Python));
    Ok(command)
}

/// Returns the command that runs the minimal example with the jar `package`.
pub fn java(package: &Path) -> Command {
    let mut command = Command::new("java");
    command.arg("-cp").arg(package).arg(first(Language::Java));
    command
}

fn node(package: &Path, sandbox: &Path) -> Result<Command> {
    npm::install(&[package.to_owned()], sandbox)?;
    languages::copy(&first(Language::Node), &sandbox.join("first.js"))?;
    let mut command = Command::new("node");
    command.arg(sandbox.join("first.js"));
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wheel_agrees_with_pyproject() {
        let project = std::fs::read_to_string(workspace::root().join("bindings/python/pyproject.toml")).unwrap();
        let fields = WHEEL.metadata.lines().filter_map(|line| line.split_once(": "));
        let plugins = WHEEL.entry_points.lines().filter_map(|line| line.split_once(" = "));
        for (_, value) in fields.chain(plugins) {
            assert!(project.contains(&format!(" = \"{value}\"\n")), "{value}");
        }
    }
}
