//! Builds the packages that users install, and tests each in an empty directory against a database.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use super::database::Database;
use super::examples;
use super::languages::{self, Language};
use crate::stage::{self, Outcome};
use crate::tools;
use crate::workspace::{self, Profile};

/// Builds and tests a language's package in `target/bindings/packages`.
pub fn make_and_try(profile: Profile, language: Language) -> Result<Outcome> {
    languages::native(profile)?;
    let packages = workspace::target().join("bindings/packages");
    let to = workspace::empty_dir(packages.join(language.name()))?;
    let sandbox = workspace::empty_dir(workspace::target().join("bindings/tried").join(language.name()))?;
    let mut first = match language {
        Language::C => c(profile, &to, &sandbox)?,
        Language::Cpp => cpp(profile, &to, &sandbox)?,
        Language::Python => python(profile, &to, &sandbox)?,
        Language::Java => java(profile, &to, &sandbox)?,
        Language::Node => node(profile, &to, &sandbox)?,
    };
    let database = Database::start(profile)?;
    // Cargo adds the target directory to this path, which would hide a library that the package lacks.
    first.env_remove("LD_LIBRARY_PATH");
    let output = stage::output(first.current_dir(&sandbox).arg(&database.endpoint))?;
    ensure!(output.contains("hello"), "the example did not read back its value: {output}");
    eprintln!("the package is in {}", to.display());
    Ok(Outcome::Passed)
}

/// Returns the minimal example, which the language's manual page shows.
fn first(language: Language) -> PathBuf {
    examples::folder(language).join("first").with_extension(language.extension())
}

/// Builds the relocatable archive for C and C++, with headers, libraries and the CMake package. Returns it unpacked in `sandbox`.
fn archive(profile: Profile, to: &Path, sandbox: &Path) -> Result<PathBuf> {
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
    Ok(sandbox.join(name))
}

/// Links the static library, without CMake.
fn c(profile: Profile, to: &Path, sandbox: &Path) -> Result<Command> {
    let unpacked = archive(profile, to, sandbox)?;
    let program = sandbox.join("first");
    let mut compile = Command::new("cc");
    compile.arg("-I").arg(unpacked.join("include"));
    compile.arg(first(Language::C)).arg("-o").arg(&program);
    compile
        .arg(unpacked.join("lib/libferrite_client.a"))
        .args(["-lpthread", "-lm", "-ldl"]);
    stage::must(&mut compile)?;
    Ok(Command::new(program))
}

/// Uses the package through `find_package`.
fn cpp(profile: Profile, to: &Path, sandbox: &Path) -> Result<Command> {
    let unpacked = archive(profile, to, sandbox)?;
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
const CMAKE: &str = "cmake_minimum_required(VERSION 3.20)\nproject(first LANGUAGES CXX)\nfind_package(ferrite-client REQUIRED)\n\
                     add_executable(first first.cpp)\ntarget_link_libraries(first ferrite::client)\n";

/// Builds the wheel with maturin, and installs it in a new virtual environment.
fn python(profile: Profile, to: &Path, sandbox: &Path) -> Result<Command> {
    let mut maturin = Command::new(tools::python("maturin", tools::MATURIN)?.join("maturin"));
    maturin.args(["build", "--locked", "--out"]).arg(to);
    if profile == Profile::Release {
        maturin.arg("--release");
    }
    workspace::configure(&mut maturin);
    stage::must(maturin.current_dir(workspace::root().join("bindings/python")))?;
    let environment = sandbox.join("venv");
    stage::must(Command::new("python3").args(["-m", "venv"]).arg(&environment))?;
    let mut install = Command::new(environment.join("bin/pip"));
    install.args(["install", "--quiet", "--no-index", "--disable-pip-version-check"]);
    stage::must(install.arg(only_file(to)?))?;
    let mut command = Command::new(environment.join("bin/python"));
    command.arg(first(Language::Python));
    Ok(command)
}

/// Builds the jar, which contains the native library.
fn java(profile: Profile, to: &Path, sandbox: &Path) -> Result<Command> {
    let built = workspace::empty_dir(sandbox.join("build"))?;
    languages::jar(profile, &built)?;
    let jar = to.join("ferrite-client.jar");
    languages::copy(&built.join("ferrite-client.jar"), &jar)?;
    let mut command = Command::new("java");
    command.arg("-cp").arg(&jar).arg(first(Language::Java));
    Ok(command)
}

/// Builds the npm archive, and installs it in a new project.
fn node(profile: Profile, to: &Path, sandbox: &Path) -> Result<Command> {
    let built = workspace::empty_dir(sandbox.join("build"))?;
    languages::node_package(profile, &built)?;
    stage::must(
        Command::new("npm")
            .args(["pack", "--silent", "--pack-destination"])
            .arg(to)
            .current_dir(&built),
    )?;
    let project = workspace::empty_dir(sandbox.join("project"))?;
    std::fs::write(project.join("package.json"), "{ \"private\": true }\n")?;
    let mut install = Command::new("npm");
    install.args(["install", "--offline", "--no-audit", "--no-fund", "--loglevel", "error"]);
    stage::must(install.arg(only_file(to)?).current_dir(&project))?;
    languages::copy(&first(Language::Node), &project.join("first.js"))?;
    let mut command = Command::new("node");
    command.arg(project.join("first.js"));
    Ok(command)
}

fn only_file(folder: &Path) -> Result<PathBuf> {
    let files: Vec<_> = std::fs::read_dir(folder)?.collect::<std::io::Result<_>>()?;
    ensure!(
        files.len() == 1,
        "{} files in {}, expected one",
        files.len(),
        folder.display()
    );
    Ok(files[0].path())
}
