//! Tests the fixtures for pytest, JUnit and `node:test`, and runs the test that each client's page shows. JUnit also tests the
//! jar's loader.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, bail};

use super::languages::{self, Language};
use crate::stage::{self, Outcome};
use crate::test::docs;
use crate::tools;
use crate::workspace::{self, Profile};

pub const LANGUAGES: [Language; 3] = [Language::Python, Language::Java, Language::Node];
/// With this variable, the fixtures start no server.
pub const RUNNING_SERVER: &str = "FERRITE_TEST_ENDPOINT";
/// The heading of the example on a client's page.
const SECTION: &str = "## Test your program";

/// Returns a Python interpreter that has pytest.
pub fn install_pytest() -> Result<PathBuf> {
    Ok(tools::python("pytest", tools::PYTEST)?.join("python"))
}

/// Writes the test on the page of `language` to `dir`, and returns its path.
pub fn write_example(language: Language, dir: &Path) -> Result<PathBuf> {
    let path = dir.join(match language {
        Language::Python => "test_greeting.py",
        Language::Java => "GreetingTest.java",
        Language::Node => "greeting.test.js",
        Language::C | Language::Cpp => bail!("{} has no fixture", language.name()),
    });
    std::fs::write(&path, example(language.name())?)?;
    Ok(path)
}

/// Runs the tests of one of [`LANGUAGES`], whose client must be built.
pub(super) fn test(profile: Profile, language: Language) -> Result<Outcome> {
    let built = languages::out(profile).join(language.name());
    let dir = workspace::empty_dir(built.join("fixture"))?;
    let example = write_example(language, &dir)?;
    let mut command = match language {
        Language::Python => match install_pytest() {
            Ok(python) => pytest(&python, &example),
            Err(error) => return Outcome::missing(error),
        },
        Language::Java => junit(&built, &dir)?,
        _ => {
            languages::node_package(profile, &dir.join("node_modules/ferrite-client"))?;
            let mut node = Command::new("node");
            node.args(["--test", "tests/fixture.js"]).arg(example);
            node
        }
    };
    command.env("FERRITE_BIN", workspace::binary(profile, "ferrite"));
    stage::run(command.current_dir(built).env_remove(RUNNING_SERVER))
}

fn example(page: &str) -> Result<String> {
    docs::block_after(&format!("docs/build/clients/{page}.md"), SECTION)
}

fn pytest(python: &Path, example: &Path) -> Command {
    let mut command = Command::new(python);
    command.args(["-m", "pytest", "--quiet", "-p", "no:cacheprovider"]);
    // Only an installed package has its entry point.
    command.args(["-p", "ferrite_client.pytest_plugin", "test_fixture.py"]);
    command.arg(example);
    command
}

fn junit(built: &Path, sources: &Path) -> Result<Command> {
    let (jar, classes) = (built.join("ferrite-client.jar"), built.join("tests"));
    let class_path = std::env::join_paths([&jar, &classes, &tools::junit()?])?;
    languages::javac(&[sources], Path::new(&class_path), &classes)?;
    let mut java = Command::new("java");
    java.arg("-cp").arg(class_path);
    java.args(["org.junit.platform.console.ConsoleLauncher", "execute", "--disable-banner"]);
    java.args(["--select-class=io.ferrite.client.FixtureTest", "--select-class=GreetingTest"]);
    java.arg("--select-class=io.ferrite.client.NativeTest");
    Ok(java)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_page_shows_a_test_of_ten_lines() {
        for page in LANGUAGES.map(Language::name).into_iter().chain(["rust"]) {
            let example = example(page).unwrap();
            assert!((3..=10).contains(&example.lines().count()), "{example}");
        }
    }
}
