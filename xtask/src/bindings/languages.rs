//! How the client of each language is built for tests: into `target/bindings/<profile>/<language>`, with the programs that test it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::needs::{self, Need};
use crate::workspace::{self, Profile};
use crate::{stage, system};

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

    /// How the names of its programs end.
    pub fn ending(self) -> &'static str {
        match self {
            Language::C => "c",
            Language::Cpp => "cpp",
            Language::Python => "py",
            Language::Java => "java",
            Language::Node => "js",
        }
    }

    /// Programs that must be there to build and run it, with Debian's packages that bring them.
    fn needs(self) -> &'static [Need] {
        match self {
            Language::C => &[],
            Language::Cpp => &[("g++", "g++")],
            Language::Python => &[("python3", "python3")],
            Language::Java => &[("javac", "default-jdk-headless"), ("jar", "default-jdk-headless")],
            Language::Node => &[("node", "nodejs")],
        }
    }

    /// And to check its types and to make its package.
    fn needs_of_packages(self) -> &'static [Need] {
        match self {
            Language::Java => &[],
            Language::C | Language::Cpp => &[("g++", "g++"), ("cmake", "cmake")],
            Language::Python => &[needs::VENV],
            Language::Node => &[("npm", "npm")],
        }
    }

    /// Makes sure that the machine has what building and running these wants; all that is missing is named at once.
    pub fn require(languages: &[Language]) -> Result<()> {
        let needs: Vec<Need> = languages.iter().flat_map(|language| language.needs()).copied().collect();
        system::ensure_with(&needs)
    }

    /// The same for checks of their types and for their packages.
    pub fn require_all(languages: &[Language]) -> Result<()> {
        let needs = languages
            .iter()
            .flat_map(|language| [language.needs(), language.needs_of_packages()].concat());
        system::ensure_with(&needs.collect::<Vec<_>>())
    }

    /// The command of one of its programs under `tests`: `conformance` or `load`.
    pub fn command(self, profile: Profile, program: &str) -> String {
        let built = out(profile).join(self.name()).display().to_string();
        match self {
            Language::C | Language::Cpp => format!("{built}/{program}"),
            Language::Python => format!("python3 {built}/{program}.py"),
            Language::Java => {
                let class = program[..1].to_uppercase() + &program[1..];
                // A heap that is whole from the beginning: what grows then is not it taking what it may.
                format!(
                    "java -Xms64m -Xmx64m -XX:+AlwaysPreTouch -cp {built}/ferrite-client.jar:{built}/tests io.ferrite.client.{class}"
                )
            }
            // Bounded for the same reason.
            Language::Node => format!("node --max-old-space-size=64 --max-semi-space-size=4 {built}/tests/{program}.js"),
        }
    }
}

/// Where all that is built lies.
pub fn out(profile: Profile) -> PathBuf {
    workspace::target().join("bindings").join(match profile {
        Profile::Dev => "debug",
        Profile::Release => "release",
    })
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

/// Builds the server, the conformance runner and every native library, plus the benchmark in release mode. The selection is always
/// the same, because a different one would resolve features differently and recompile dependencies.
pub fn native(profile: Profile) -> Result<()> {
    let mut packages = vec!["ferrite-server", "ferrite-conformance"];
    packages.extend(["ferrite-client-python", "ferrite-client-java", "ferrite-client-node"]);
    match profile {
        Profile::Dev => {
            packages.push("ferrite-client-c");
            stage::must(&mut workspace::build(profile, &packages))
        }
        Profile::Release => {
            packages.push("ferrite-bench");
            stage::must(&mut workspace::build(profile, &packages))?;
            // Without its form for Rust, which only its test wants: that one would need another kind of code of all that it depends on, and could not be
            // optimised as a whole.
            let library = ["rustc", "--locked", "--release", "--package", "ferrite-client-c", "--lib"];
            stage::must(workspace::cargo(&library).args(["--crate-type", "cdylib,staticlib"]))
        }
    }
}

/// A library that cargo built.
pub fn library(profile: Profile, name: &str) -> PathBuf {
    workspace::binary(profile, &format!("lib{name}.so"))
}

/// Compiles the programs against the C library.
fn programs(profile: Profile, language: Language) -> Result<()> {
    let to = fresh(profile, language.name())?;
    let tests = workspace::root().join("bindings").join(language.name()).join("tests");
    for program in ["conformance", "load"] {
        let source = tests.join(program).with_extension(language.name());
        compile(profile, language, &source, &to.join(program))?;
    }
    Ok(())
}

/// Compiles a program of C or C++.
pub fn compile(profile: Profile, language: Language, source: &Path, program: &Path) -> Result<()> {
    let (bindings, library) = (workspace::root().join("bindings"), library(profile, "ferrite_client"));
    let libraries = library.parent().context("a library lies in a folder")?.display().to_string();
    let (compiler, standard) = match language {
        Language::C => ("cc", "-std=c11"),
        _ => ("g++", "-std=c++20"),
    };
    let mut command = Command::new(compiler);
    command.args([standard, "-O2", "-Wall", "-Wextra", "-Werror"]);
    // GCC 12 sees the destructor of what is in an empty `optional`, where there is nothing to destroy.
    command.arg("-Wno-maybe-uninitialized");
    for include in ["c/include", "cpp/include"] {
        command.arg("-I").arg(bindings.join(include));
    }
    command.arg(source).arg("-o").arg(program).arg(&library).arg("-pthread");
    // With old tags, as the new ones give way to LD_LIBRARY_PATH, by which cargo leads whatever it runs to development builds.
    stage::must(command.arg(format!("-Wl,--disable-new-dtags,-rpath,{libraries}")))
}

/// Lays the extension into the package.
fn python(profile: Profile) -> Result<()> {
    let (from, to) = (workspace::root().join("bindings/python"), fresh(profile, "python")?);
    let package = to.join("ferrite_client");
    copy_folder(&from.join("ferrite_client"), &package)?;
    copy_library(profile, "_native", &package.join("_native.abi3.so"))?;
    copy_folder(&from.join("tests"), &to)
}

/// Makes the jar with the library inside, and compiles the programs.
fn java(profile: Profile) -> Result<()> {
    let to = fresh(profile, "java")?;
    jar(profile, &to)?;
    let tests = workspace::root().join("bindings/java/src/test/java/io/ferrite/client");
    javac(&[&tests], &to.join("ferrite-client.jar"), &to.join("tests"))
}

/// What Maven calls the jar, so that `mvn install:install-file` needs to be told nothing else.
const POM: &str = concat!(
    "<project xmlns=\"http://maven.apache.org/POM/4.0.0\">\n  <modelVersion>4.0.0</modelVersion>\n",
    "  <groupId>io.ferrite</groupId>\n  <artifactId>ferrite-client</artifactId>\n  <version>",
    env!("CARGO_PKG_VERSION"),
    "</version>\n</project>\n"
);

/// Makes `ferrite-client.jar` in a folder.
pub fn jar(profile: Profile, to: &Path) -> Result<()> {
    let classes = to.join("classes");
    let sources = workspace::root().join("bindings/java/src/main/java/io/ferrite/client");
    javac(&[&sources], &classes, &classes)?;
    let native = classes.join(format!("native/linux-{}", std::env::consts::ARCH));
    std::fs::create_dir_all(&native)?;
    copy_library(profile, "ferrite_client_java", &native.join("libferrite_client_java.so"))?;
    let maven = classes.join("META-INF/maven/io.ferrite/ferrite-client");
    std::fs::create_dir_all(&maven)?;
    std::fs::write(maven.join("pom.xml"), POM)?;
    let mut jar = Command::new("jar");
    jar.arg("--create").arg("--file").arg(to.join("ferrite-client.jar"));
    stage::must(jar.arg("-C").arg(&classes).arg("."))
}

/// Compiles all files of some folders.
pub fn javac(folders: &[&Path], class_path: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    let mut command = Command::new("javac");
    command
        .args(["--release", "17", "-Xlint:all", "-Werror", "-cp"])
        .arg(class_path);
    command.arg("-d").arg(to);
    for folder in folders {
        for file in std::fs::read_dir(folder).with_context(|| format!("read {}", folder.display()))? {
            command.arg(file?.path());
        }
    }
    stage::must(&mut command)
}

/// Lays the extension into the package.
fn node(profile: Profile) -> Result<()> {
    let to = fresh(profile, "node")?;
    node_package(profile, &to)?;
    copy_folder(&workspace::root().join("bindings/node/tests"), &to.join("tests"))
}

/// The package as npm wants it, in a folder.
pub fn node_package(profile: Profile, to: &Path) -> Result<()> {
    let from = workspace::root().join("bindings/node");
    copy_folder(&from.join("lib"), &to.join("lib"))?;
    for file in ["package.json", "index.js", "index.d.ts", "README.md"] {
        copy(&from.join(file), &to.join(file))?;
    }
    copy_library(profile, "ferrite_client_node", &to.join("ferrite.node"))
}

/// A library that cargo built; optimised ones without what only debuggers read, which is most of them.
fn copy_library(profile: Profile, name: &str, to: &Path) -> Result<()> {
    copy(&library(profile, name), to)?;
    if profile == Profile::Release { strip(to) } else { Ok(()) }
}

/// Takes out of a library what only debuggers and link-time optimisation read. Functions keep their names.
pub fn strip(library: &Path) -> Result<()> {
    let sections = ["--remove-section=.llvmbc", "--remove-section=.llvmcmd"];
    stage::must(Command::new("strip").arg("--strip-debug").args(sections).arg(library))
}

/// An empty folder for what is built.
pub fn fresh(profile: Profile, name: &str) -> Result<PathBuf> {
    workspace::empty_dir(out(profile).join(name))
}

pub fn copy(from: &Path, to: &Path) -> Result<()> {
    std::fs::copy(from, to).with_context(|| format!("copy {} to {}", from.display(), to.display()))?;
    Ok(())
}

/// The files of a folder, without those below it.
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
