//! Runs the commands in the README and the manual. docs/internals/writing-docs.md describes what a page can contain.
//!
//! `page` finds the commands in the Markdown, `script` turns them into a bash script, and `sandbox` runs it in isolation.

mod page;
mod pattern;
mod sandbox;
mod script;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;
use std::{env, fs, thread};

use anyhow::{Context, Result, bail, ensure};
use testkit::Capability;

use self::page::Page;
pub use self::page::Step;
use self::sandbox::Programs;
use crate::bindings::{self, Language};
use crate::scope::Scope;
use crate::stage::{self, Outcome, Report};
use crate::workspace::{self, Profile};
use crate::{needs, system, tidy};

const STAGE: &str = "manual";
/// Pages mostly wait for servers, so this many fit on two cores.
const CONCURRENT_JOBS: usize = 3;
const JOINED_SECONDS_MAX: u32 = 1200;
/// Names a directory of binaries to use instead of building them.
const PREBUILT_VARIABLE: &str = "FERRITE_DOCS_BINARIES";

/// One run of a page.
struct Job {
    page: String,
    api_version: &'static str,
    is_in_ci: bool,
    script: String,
}

/// Builds the programs that `pages` use and runs the pages. An empty list selects all pages of `scope`.
pub fn build_and_run(report: &mut Report, pages: &[String], scope: &Scope) -> Result<()> {
    let jobs = if pages.is_empty() {
        all_jobs(scope)?
    } else {
        named_jobs(pages)?
    };
    if let Some(programs) = programs_for(report, &jobs)? {
        report.stage(STAGE, || run_jobs(&jobs, &programs));
    }
    Ok(())
}

/// Runs `pages` one after the other in one shell. `image` gets the directory of the binaries, and returns the image of the
/// machines if they are containers.
pub fn run_joined(report: &mut Report, pages: &[String], image: &dyn Fn(&Path) -> Result<Option<PathBuf>>) -> Result<()> {
    let jobs = named_jobs(pages)?;
    let Some(programs) = programs_for(report, &jobs)? else {
        return Ok(());
    };
    let script = String::from_iter(jobs.iter().map(|job| job.script.as_str()));
    let dir = workspace::target().join("docs-test/joined");
    report.stage(STAGE, || {
        let image = image(&programs.binaries)?;
        sandbox::run_with(&dir, &script, "v1", &programs, JOINED_SECONDS_MAX, image.as_deref())?;
        Ok(Outcome::Passed)
    });
    report.notes.push(format!("the transcript is in {}", dir.display()));
    Ok(())
}

/// Returns `None` if the build has failed.
fn programs_for(report: &mut Report, jobs: &[Job]) -> Result<Option<Programs>> {
    let Some(binaries) = env::var_os(PREBUILT_VARIABLE) else {
        return Ok(build(report, jobs)?.then(Programs::built_last));
    };
    Ok(Some(Programs {
        binaries: std::path::absolute(binaries)?,
        python_path: env::var_os("PYTHONPATH").unwrap_or_default(),
    }))
}

/// Runs the pages of `scope` with the binaries that were built last.
pub fn run(report: &mut Report, scope: &Scope) {
    report.stage(STAGE, || match system::ensure_with(&needs::of_docs()) {
        Ok(()) => run_jobs(&all_jobs(scope)?, &Programs::built_last()),
        Err(error) => Outcome::missing(error),
    });
}

/// Returns the contents of the first code block that follows `text` in `page`.
pub fn block_after(page: &str, text: &str) -> Result<String> {
    let markdown = read(page)?;
    let block = || {
        let fenced = markdown.split_once(text)?.1.split("```").nth(1)?;
        Some(fenced.split_once('\n')?.1.to_owned())
    };
    block().with_context(|| format!("{page} has no code block after {text:?}"))
}

/// Returns the runnable commands that a reader of `markdown` sees.
pub fn steps(markdown: &str) -> Result<Vec<Step<'_>>> {
    let mut steps = Page::parse(markdown)?.steps;
    steps.retain(|step| !step.options.hidden);
    Ok(steps)
}

fn is_page(path: &str) -> bool {
    path == "README.md" || path.starts_with("docs/") && path.ends_with(".md")
}

fn read(page: &str) -> Result<String> {
    fs::read_to_string(workspace::root().join(page)).with_context(|| format!("read {page}"))
}

fn all_jobs(scope: &Scope) -> Result<Vec<Job>> {
    let mut jobs = Vec::new();
    for tidy::File { path, text } in tidy::files()? {
        if is_page(&path) {
            jobs.extend(jobs_of(&path, &text).context(path)?);
        }
    }
    jobs.retain(|job| job.is_in_ci || !scope.is_ci);
    ensure!(!jobs.is_empty(), "no page has a `test-ci` directive");
    Ok(jobs)
}

fn named_jobs(pages: &[String]) -> Result<Vec<Job>> {
    let mut jobs = Vec::new();
    for path in pages {
        jobs.extend(jobs_of(path, &read(path)?).context(path.clone())?);
    }
    ensure!(!jobs.is_empty(), "no commands to run in {}", pages.join(", "));
    Ok(jobs)
}

fn jobs_of(path: &str, markdown: &str) -> Result<Vec<Job>> {
    let page = Page::parse(markdown)?;
    ensure!(
        page.unexplained.is_empty() || path.starts_with("docs/internals/"),
        "lines {:?}: say why the block cannot run, as in `sh no-run: needs systemd`",
        page.unexplained
    );
    let script = script::of(&page.steps)?;
    let versions: &[&str] = match (script.is_empty(), page.also_on_v2) {
        (true, _) => &[],
        (false, false) => &["v1"],
        (false, true) => &["v1", "v2"],
    };
    if let Some(version) = page.in_ci.iter().find(|version| !versions.contains(version)) {
        bail!("`test-ci` names {version}, but the page runs no command on that API version");
    }
    let job = |api_version| Job {
        page: path.to_owned(),
        api_version,
        is_in_ci: page.in_ci.contains(&api_version),
        script: script.clone(),
    };
    Ok(versions.iter().copied().map(job).collect())
}

/// Builds what `jobs` use, and returns true on success.
fn build(report: &mut Report, jobs: &[Job]) -> Result<bool> {
    system::ensure_with(&needs::of_docs())?;
    let uses = |text: &str| jobs.iter().any(|job| job.script.contains(text));
    let mut packages = vec!["ferrite-server"];
    packages.extend(workspace::SERVICES.iter().filter(|service| uses(service)));
    let mut build = workspace::build(Profile::Dev, &packages);
    if uses("release/examples/") {
        build.args(["-p", "ferrite-raftstore", "-p", "ferrite-client", "--bins", "--examples"]);
    }
    stage::must(&mut build)?;
    Ok(!uses("ferrite_client") || bindings::build(report, Profile::Dev, &[Language::Python])?)
}

fn run_jobs(jobs: &[Job], programs: &Programs) -> Result<Outcome> {
    if let Err(error) = Capability::UserNamespaces.check() {
        return Ok(Outcome::Skipped(format!("{error:#}")));
    }
    let (next, passed) = (AtomicUsize::new(0), AtomicBool::new(true));
    thread::scope(|scope| {
        for _ in 0..CONCURRENT_JOBS {
            scope.spawn(|| {
                while let Some(job) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    passed.fetch_and(run_job(job, programs), Ordering::Relaxed);
                }
            });
        }
    });
    Ok(if passed.into_inner() {
        Outcome::Passed
    } else {
        Outcome::Failed
    })
}

/// Prints one line about the job, after its transcript if it failed. Returns true if it passed.
fn run_job(job: &Job, programs: &Programs) -> bool {
    #[allow(clippy::disallowed_methods)] // xtask does not depend on the database's clock
    let begin = Instant::now();
    let name = format!(
        "{}.{}",
        job.page.trim_start_matches("docs/").replace('/', "-"),
        job.api_version
    );
    let dir = workspace::target().join("docs-test").join(name);
    let result = sandbox::run(&dir, &job.script, job.api_version, programs);
    let line = format!("{:>7.1}s  {} ({})", begin.elapsed().as_secs_f64(), job.page, job.api_version);
    match &result {
        Ok(()) => eprintln!("  passed {line}"),
        Err(error) => eprintln!("{error:#}\n  FAILED {line}; its files are in {}", dir.display()),
    }
    result.is_ok()
}

#[cfg(test)]
mod tests;
