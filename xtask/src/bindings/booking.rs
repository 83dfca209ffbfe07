//! Builds the booking services of `examples/`, and lets them compete under `ferrite-conformance booking`.

use std::path::Path;

use anyhow::Result;

use super::go;
use super::languages::{self, Language};
use crate::stage::{self, Outcome};
use crate::workspace::{self, Profile};

/// Runs the service in Rust, and in the languages whose clients were built.
pub fn run(profile: Profile, languages: &[Language], has_go: bool) -> Result<Outcome> {
    let to = languages::fresh(profile, "booking")?;
    let mut services = vec![("rust", workspace::binary(profile, "ferrite-booking").display().to_string())];
    for language in languages {
        services.extend(build(profile, *language, &to)?);
    }
    let mut command = super::suite(profile, "booking");
    command.args(services.iter().map(|(name, start)| format!("--runner={name}={start}")));
    if has_go {
        let program = to.join("go");
        go::build_booking(&program)?;
        command.arg(format!("--http-runner=go={}", program.display()));
    }
    stage::run(&mut command)
}

/// Builds a language's services in `to`, and returns their names and commands.
fn build(profile: Profile, language: Language, to: &Path) -> Result<Vec<(&'static str, String)>> {
    let name = language.name();
    let (folder, client) = (
        workspace::root().join("examples").join(name),
        languages::out(profile).join(name),
    );
    let (source, program) = (folder.join("booking").with_extension(language.extension()), to.join(name));
    Ok(match language {
        Language::C | Language::Cpp => {
            languages::compile(profile, language, &source, &program)?;
            vec![(name, program.display().to_string())]
        }
        Language::Python => {
            let start = |script: &Path| format!("env PYTHONPATH={} python3 {}", client.display(), script.display());
            vec![(name, start(&source)), ("asyncio", start(&folder.join("booking_asyncio.py")))]
        }
        Language::Java => {
            let jar = client.join("ferrite-client.jar");
            languages::javac(&[&folder], &jar, &program)?;
            vec![(name, format!("java -cp {}:{} Booking", jar.display(), program.display()))]
        }
        Language::Node => {
            std::os::unix::fs::symlink(client, to.join("ferrite-client"))?;
            vec![(name, format!("env NODE_PATH={} node {}", to.display(), source.display()))]
        }
    })
}
