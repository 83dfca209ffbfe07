//! Builds the packages that users install, and tests each in an empty directory against a database.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use testkit::Playground;

use super::languages::{self, Language};
use super::{examples, fixtures};
use crate::wheel::{self, Wheel};
use crate::workspace::{self, Profile};
use crate::{npm, stage, tools};

/// `pyproject.toml` says the same, for an installation from source.
const WHEEL: Wheel = Wheel {
    name: "ferrite_client",
    metadata: "Summary: Client for Ferrite and TiKV: raw key-value operations and transactions\nRequires-Python: >=3.10\n",
    python: "cp310-abi3",
    entry_points: "[pytest11]\nferrite = ferrite_client.pytest_plugin\n",
};

/// A package, and the command that runs the minimal example with an installation of it.
type Installed = (PathBuf, Command);

/// Packages the library that was built last in the directory `to`, tests it against the binary `server`, and returns the package.
pub fn make_and_try(profile: Profile, language: Language, server: &Path, to: &Path) -> Result<PathBuf> {
    let sandbox = workspace::empty_dir(workspace::target().join("bindings/tried").join(language.name()))?;
    let (package, mut first) = match language {
        Language::C => c(profile, to, &sandbox)?,
        Language::Cpp => cpp(profile, to, &sandbox)?,
        Language::Python => python(profile, to, &sandbox)?,
        Language::Java => java(profile, to, &sandbox)?,
        Language::Node => node(profile, to, &sandbox)?,
    };
    let database = Playground::start(server, &[])?;
    // Cargo adds the target directory to this path, which would hide a library that the package lacks.
    first.env_remove("LD_LIBRARY_PATH");
    let output = stage::output(first.current_dir(&sandbox).arg(database.pd()))?;
    ensure!(output.contains("hello"), "the example did not read back its value: {output}");
    eprintln!("the package is {}", package.display());
    Ok(package)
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
    stage::must(pytest.current_dir(&sandbox).env("FERRITE_BIN", server))
}

/// Returns the minimal example, which the language's manual page shows.
fn first(language: Language) -> PathBuf {
    examples::folder(language).join("first").with_extension(language.extension())
}

/// Builds the relocatable archive for C and C++, with headers, libraries and the CMake package. Returns it, and the directory in
/// `sandbox` to which it was unpacked.
fn archive(profile: Profile, to: &Path, sandbox: &Path) -> Result<(PathBuf, PathBuf)> {
    let name = format!(
        "ferrite-client-{}-linux-{}",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::ARCH
    );
    let staged = workspace::empty_dir(workspace::target().join("bindings/staged"))?;
    let (build, root) = (staged.join("build"), staged.join(&name));
    let mut configure = Command::new("cmake");
    configure.arg("-S").arg(workspace::root().join("bindings/cpp"));
    configure.arg("-B").arg(&build).arg("-DFERRITE_BUILD_TESTS=OFF");
    let libraries = workspace::binary(profile, "");
    stage::must(configure.arg(format!("-DFERRITE_LIBRARY_DIR={}", libraries.display())))?;
    stage::must(Command::new("cmake").arg("--install").arg(&build).arg("--prefix").arg(&root))?;
    for library in ["libferrite_client.so", "libferrite_client.a"] {
        languages::strip(&root.join("lib").join(library))?;
    }
    let archive = to.join(format!("{name}.tar.gz"));
    stage::must(
        Command::new("tar")
            .arg("-czf")
            .arg(&archive)
            .arg("-C")
            .arg(&staged)
            .arg(&name),
    )?;
    stage::must(Command::new("tar").arg("-xzf").arg(&archive).arg("-C").arg(sandbox))?;
    Ok((archive, sandbox.join(name)))
}

/// Links the static library, without CMake.
fn c(profile: Profile, to: &Path, sandbox: &Path) -> Result<Installed> {
    let (package, unpacked) = archive(profile, to, sandbox)?;
    let program = sandbox.join("first");
    let mut compile = Command::new("cc");
    compile.arg("-I").arg(unpacked.join("include"));
    compile.arg(first(Language::C)).arg("-o").arg(&program);
    compile
        .arg(unpacked.join("lib/libferrite_client.a"))
        .args(["-lpthread", "-lm", "-ldl"]);
    stage::must(&mut compile)?;
    Ok((package, Command::new(program)))
}

/// Uses the package through `find_package`.
fn cpp(profile: Profile, to: &Path, sandbox: &Path) -> Result<Installed> {
    let (package, unpacked) = archive(profile, to, sandbox)?;
    languages::copy(&first(Language::Cpp), &sandbox.join("first.cpp"))?;
    std::fs::write(sandbox.join("CMakeLists.txt"), CMAKE)?;
    let mut configure = Command::new("cmake");
    configure
        .args(["-S", ".", "-B", "build"])
        .arg(format!("-DCMAKE_PREFIX_PATH={}", unpacked.display()));
    stage::must(configure.current_dir(sandbox))?;
    stage::must(Command::new("cmake").args(["--build", "build"]).current_dir(sandbox))?;
    Ok((package, Command::new(sandbox.join("build/first"))))
}

/// A user's minimal CMake project.
const CMAKE: &str = "cmake_minimum_required(VERSION 3.20)\nproject(first LANGUAGES CXX)\nfind_package(ferrite-client REQUIRED)\n\
                     add_executable(first first.cpp)\ntarget_link_libraries(first ferrite::client)\n";

/// Builds the wheel, and installs it in a new virtual environment.
fn python(profile: Profile, to: &Path, sandbox: &Path) -> Result<Installed> {
    let built = workspace::empty_dir(sandbox.join("build"))?;
    languages::python_package(profile, &built)?;
    let package = WHEEL.pack(&built, &languages::library(profile, "_native"), to)?;
    let bin = wheel::install(std::slice::from_ref(&package), &sandbox.join("venv"))?;
    let mut command = Command::new(bin.join("python"));
    command.arg(first(Language::Python));
    Ok((package, command))
}

/// Builds the jar, which contains the native library.
fn java(profile: Profile, to: &Path, sandbox: &Path) -> Result<Installed> {
    let built = workspace::empty_dir(sandbox.join("build"))?;
    languages::jar(profile, &built)?;
    let jar = to.join("ferrite-client.jar");
    languages::copy(&built.join("ferrite-client.jar"), &jar)?;
    let mut command = Command::new("java");
    command.arg("-cp").arg(&jar).arg(first(Language::Java));
    Ok((jar, command))
}

/// Builds the npm archive, and installs it in a new project.
fn node(profile: Profile, to: &Path, sandbox: &Path) -> Result<Installed> {
    let built = workspace::empty_dir(sandbox.join("build"))?;
    languages::node_package(profile, &built)?;
    let package = npm::pack(&built, to)?;
    let project = workspace::empty_dir(sandbox.join("project"))?;
    npm::install(std::slice::from_ref(&package), &project)?;
    languages::copy(&first(Language::Node), &project.join("first.js"))?;
    let mut command = Command::new("node");
    command.arg(project.join("first.js"));
    Ok((package, command))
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
