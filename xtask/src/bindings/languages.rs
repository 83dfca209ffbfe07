//! Builds each language's client and test programs in `target/bindings/<profile>/<language>`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::needs::{self, Need};
use crate::target::{Build, Target};
use crate::workspace::{self, Profile};
use crate::{glibc, stage, system, tools};

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Language {
    C,
    Cpp,
    Python,
    Java,
    Node,
}

impl Language {
    pub const ALL: [Language; 5] = [Language::C, Language::Cpp, Language::Python, Language::Java, Language::Node];

    pub fn name(self) -> &'static str {
        match self {
            Language::C => "c",
            Language::Cpp => "cpp",
            Language::Python => "python",
            Language::Java => "java",
            Language::Node => "node",
        }
    }

    /// Returns the file extension of its programs.
    pub fn extension(self) -> &'static str {
        match self {
            Language::C => "c",
            Language::Cpp => "cpp",
            Language::Python => "py",
            Language::Java => "java",
            Language::Node => "js",
        }
    }

    /// Returns the system packages for building and running it.
    pub fn needs(self) -> &'static [Need] {
        match self {
            Language::C => &[],
            Language::Cpp => &[("g++", "g++")],
            Language::Python => &[("python3", "python3")],
            Language::Java => &[
                ("javac", "default-jdk-headless"),
                ("jar", "default-jdk-headless"),
                ("mvn", "maven"),
            ],
            Language::Node => &[("node", "nodejs")],
        }
    }

    /// Returns the additional system packages for type checks and packaging.
    fn needs_of_packages(self) -> &'static [Need] {
        match self {
            Language::Java => &[],
            Language::C | Language::Cpp => &[("g++", "g++"), ("cmake", "cmake")],
            Language::Python => &[needs::VENV],
            Language::Node => &[("npm", "npm")],
        }
    }

    /// Ensures that the packages for building and running `languages` are installed.
    pub fn require(languages: &[Language]) -> Result<()> {
        let needs: Vec<Need> = languages.iter().flat_map(|language| language.needs()).copied().collect();
        system::ensure_with(&needs)?;
        if languages.contains(&Language::Java) {
            tools::junit()?;
        }
        Ok(())
    }

    /// Like [`Language::require`], plus the packages for type checks and packaging.
    pub fn require_all(languages: &[Language]) -> Result<()> {
        let needs = languages
            .iter()
            .flat_map(|language| [language.needs(), language.needs_of_packages()].concat());
        system::ensure_with(&needs.collect::<Vec<_>>())
    }

    /// Returns the command for one of its test programs, such as `conformance` or `load`.
    pub fn command(self, profile: Profile, program: &str) -> String {
        let built = out(profile).join(self.name()).display().to_string();
        match self {
            Language::C | Language::Cpp => format!("{built}/{program}"),
            Language::Python => format!("python3 {built}/{program}.py"),
            Language::Java => {
                let class = program[..1].to_uppercase() + &program[1..];
                // A fixed, pre-touched heap keeps normal heap growth from looking like a leak.
                format!(
                    "java --enable-native-access=ALL-UNNAMED -Xms64m -Xmx64m -XX:+AlwaysPreTouch \
                     -cp {built}/ferrite-client.jar:{built}/tests io.ferrite.client.{class}"
                )
            }
            // The heap is limited for the same reason.
            Language::Node => format!("node --max-old-space-size=64 --max-semi-space-size=4 {built}/tests/{program}.js"),
        }
    }
}

/// Returns the output directory of a profile.
pub fn out(profile: Profile) -> PathBuf {
    workspace::target().join("bindings").join(profile.dir_name())
}

/// Builds the clients and their test programs on top of the libraries from [`native`].
pub fn build(profile: Profile, languages: &[Language]) -> Result<()> {
    for language in languages {
        let built = match language {
            Language::C | Language::Cpp => programs(profile, *language),
            Language::Python => python(profile),
            Language::Java => java(profile),
            Language::Node => node(profile),
        };
        built.with_context(|| format!("build the client of {}", language.name()))?;
    }
    Ok(())
}

/// Builds the server, the conformance runner, the booking service and every native library, plus the benchmark in release mode.
/// The selection is always the same, because a different one would resolve features differently and recompile dependencies.
pub fn native(profile: Profile) -> Result<()> {
    let mut packages = vec!["ferrite-server", "ferrite-conformance", "ferrite-booking"];
    packages.extend((profile == Profile::Release).then_some("ferrite-bench"));
    build_libraries(profile.into(), &packages, None)
}

/// Builds every native library together with `packages`. `link_flags` is the file of [`glibc::link_flags`].
pub fn build_libraries(build: Build, packages: &[&str], link_flags: Option<&Path>) -> Result<()> {
    let variable = link_flags.map(|file| (glibc::LINK_FLAGS, file));
    let mut packages = packages.to_vec();
    packages.extend(["ferrite-client-python", "ferrite-client-java", "ferrite-client-node"]);
    match build.profile {
        Profile::Dev => {
            packages.push("ferrite-client-c");
            stage::must(build.cargo(&packages)?.envs(variable))
        }
        Profile::Release => {
            stage::must(build.cargo(&packages)?.envs(variable).envs(workspace::LTO))?;
            // Omit the rlib, which only the crate's test needs. It would require different code for all dependencies, and prevent
            // whole-program optimization.
            let mut cargo = workspace::cargo(&["rustc", "--locked", "--release", "--package", "ferrite-client-c", "--lib"]);
            build.target.configure(&mut cargo)?;
            stage::must(
                cargo
                    .args(["--crate-type", "cdylib,staticlib"])
                    .envs(variable)
                    .envs(workspace::LTO),
            )
        }
    }
}

/// Returns the shared libraries of all clients.
pub fn libraries(build: Build) -> [PathBuf; 4] {
    ["ferrite_client", "_native", "ferrite_client_java", "ferrite_client_node"].map(|name| library(build, name))
}

/// Returns the path of a shared library that cargo built.
pub fn library(build: Build, name: &str) -> PathBuf {
    build.file(&format!("lib{name}.so"))
}

/// Compiles the programs against the C library.
fn programs(profile: Profile, language: Language) -> Result<()> {
    let to = fresh(profile, language.name())?;
    let tests = workspace::root().join("bindings").join(language.name()).join("tests");
    let only_cpp = ["idiom"].into_iter().filter(|_| language == Language::Cpp);
    for program in ["atomicity", "conformance", "interfaces", "load"].into_iter().chain(only_cpp) {
        let source = tests.join(program).with_extension(language.name());
        compile(profile, language, &source, &to.join(program))?;
    }
    Ok(())
}

/// Compiles a C or C++ program.
pub fn compile(profile: Profile, language: Language, source: &Path, program: &Path) -> Result<()> {
    let (bindings, library) = (workspace::root().join("bindings"), library(profile.into(), "ferrite_client"));
    let libraries = library.parent().context("a library has a directory")?.display().to_string();
    let (compiler, standard) = match language {
        Language::C => ("cc", "-std=c23"),
        _ => ("g++", "-std=c++23"),
    };
    let mut command = Command::new(compiler);
    // Optimizing C++ takes longer than the tests run.
    let is_optimized = profile == Profile::Release || language == Language::C;
    command.args([
        standard,
        if is_optimized { "-O2" } else { "-O0" },
        "-Wall",
        "-Wextra",
        "-Werror",
    ]);
    for include in ["c/include", "cpp/include"] {
        command.arg("-I").arg(bindings.join(include));
    }
    command.arg(source).arg("-o").arg(program).arg(&library).arg("-pthread");
    // Use RPATH instead of RUNPATH, which `LD_LIBRARY_PATH` would override. Cargo points that variable at debug builds.
    stage::must(command.arg(format!("-Wl,--disable-new-dtags,-rpath,{libraries}")))
}

/// Assembles the Python package with its extension and tests.
fn python(profile: Profile) -> Result<()> {
    let to = fresh(profile, "python")?;
    python_package(profile.into(), &to)?;
    copy_folder(&workspace::root().join("bindings/python/tests"), &to)
}

/// Assembles the Python package in a subdirectory of `to`.
pub fn python_package(build: Build, to: &Path) -> Result<()> {
    let package = to.join("ferrite_client");
    let sources = workspace::root().join("bindings/python/ferrite_client");
    copy_folder(&sources, &package)?;
    copy_folder(&sources.join("aio"), &package.join("aio"))?;
    copy_library(build, "_native", &package.join("_native.abi3.so"))
}

/// Builds the jar, which contains the native library, and compiles the test programs.
fn java(profile: Profile) -> Result<()> {
    let to = fresh(profile, "java")?;
    jar(profile.into(), &to)?;
    let tests = workspace::root().join("bindings/java/src/test/java/io/ferrite/client");
    let class_path = std::env::join_paths([to.join("ferrite-client.jar"), tools::junit()?])?;
    javac(&[&tests], Path::new(&class_path), &to.join("tests"))
}

/// The jar's Maven coordinates, so that `mvn install:install-file` needs no further arguments.
const POM: &str = concat!(
    "<project xmlns=\"http://maven.apache.org/POM/4.0.0\">\n  <modelVersion>4.0.0</modelVersion>\n",
    "  <groupId>io.ferrite</groupId>\n  <artifactId>ferrite-client</artifactId>\n  <version>",
    env!("CARGO_PKG_VERSION"),
    "</version>\n</project>\n"
);

/// Builds `ferrite-client.jar` in `to`.
pub fn jar(build: Build, to: &Path) -> Result<()> {
    let classes = to.join("classes");
    let sources = workspace::root().join("bindings/java/src/main/java/io/ferrite/client");
    javac(&[&sources], &tools::junit()?, &classes)?;
    let native = classes.join(format!("native/linux-{}", build.target.arch()));
    std::fs::create_dir_all(&native)?;
    copy_library(build, "ferrite_client_java", &native.join("libferrite_client_java.so"))?;
    let maven = classes.join("META-INF/maven/io.ferrite/ferrite-client");
    std::fs::create_dir_all(&maven)?;
    std::fs::write(maven.join("pom.xml"), POM)?;
    let mut jar = Command::new("jar");
    jar.arg("--create").arg("--file").arg(to.join("ferrite-client.jar"));
    stage::must(jar.arg("-C").arg(&classes).arg("."))
}

/// Compiles all Java files in `folders`.
pub fn javac(folders: &[&Path], class_path: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    let mut command = Command::new("javac");
    command
        .args(["--release", "25", "-Xlint:all", "-Werror", "-cp"])
        .arg(class_path);
    command.arg("-d").arg(to);
    for folder in folders {
        for file in std::fs::read_dir(folder).with_context(|| format!("read {}", folder.display()))? {
            command.arg(file?.path());
        }
    }
    stage::must(&mut command)
}

/// Assembles the Node package with its extension and tests.
fn node(profile: Profile) -> Result<()> {
    let to = fresh(profile, "node")?;
    node_package(profile, &to)?;
    copy_folder(&workspace::root().join("bindings/node/tests"), &to.join("tests"))
}

/// Assembles the npm package in `to`.
pub fn node_package(build: impl Into<Build>, to: &Path) -> Result<()> {
    let from = workspace::root().join("bindings/node");
    copy_folder(&from.join("lib"), &to.join("lib"))?;
    for file in [
        "package.json",
        "index.js",
        "index.d.ts",
        "testing.js",
        "testing.d.ts",
        "README.md",
    ] {
        copy(&from.join(file), &to.join(file))?;
    }
    copy_library(build.into(), "ferrite_client_node", &to.join("ferrite.node"))
}

/// Copies a library that cargo built. Release builds are stripped, which removes most of their size.
fn copy_library(build: Build, name: &str, to: &Path) -> Result<()> {
    copy(&library(build, name), to)?;
    if build.profile == Profile::Release {
        strip(build.target, to)
    } else {
        Ok(())
    }
}

/// Removes debug information and LTO bitcode from a library. Symbols stay.
pub fn strip(target: Target, library: &Path) -> Result<()> {
    let sections = ["--remove-section=.llvmbc", "--remove-section=.llvmcmd"];
    stage::must(
        Command::new(target.tool("strip"))
            .arg("--strip-debug")
            .args(sections)
            .arg(library),
    )
}

/// Returns an empty output directory.
pub fn fresh(profile: Profile, name: &str) -> Result<PathBuf> {
    workspace::empty_dir(out(profile).join(name))
}

pub fn copy(from: &Path, to: &Path) -> Result<()> {
    std::fs::copy(from, to).with_context(|| format!("copy {} to {}", from.display(), to.display()))?;
    Ok(())
}

/// Copies the files of a directory, but not its subdirectories.
pub fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from).with_context(|| format!("read {}", from.display()))? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            copy(&entry.path(), &to.join(entry.file_name()))?;
        }
    }
    Ok(())
}
