//! `book`: builds the manual as a site, with mdBook.
//!
//! The site has the layout of the checkout, so links between pages work as they are. [`navigation`] derives mdBook's table of
//! contents from the manual's front page, and [`pages`] adds what the manual links to outside its directory.

mod links;
mod navigation;
mod pages;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::stage::{self, Outcome, Report};
use crate::{repository, tidy, tools, workspace};

/// Build the manual as a site with navigation and search, in target/book/site.
///
/// Open its index.html, or copy the directory to any web server. The navigation follows docs/README.md. A dead
/// link or anchor in the result fails the command. Requires micromamba, which installs mdBook and lychee.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {}

const CONFIG: &str = include_str!("book/book.toml");
const STYLE: &str = include_str!("book/style.css");

pub fn run(_args: &Args) -> Result<bool> {
    let mut report = Report::new("book");
    report.stage("book", build);
    if !report.has_failed() {
        report.notes.push(format!("open {}", dir().join("site/index.html").display()));
    }
    Ok(report.finish())
}

/// Builds the site, and checks its links.
pub fn build() -> Result<Outcome> {
    let install = || anyhow::Ok((tools::conda("mdbook", "mdbook=0.5.2")?, tools::lychee()?));
    let (mdbook, lychee) = match install() {
        Ok(programs) => programs,
        Err(error) => return Outcome::missing(error),
    };
    let dir = workspace::empty_dir(dir())?;
    write_input(&dir)?;
    stage::must(Command::new(mdbook).arg("build").arg(&dir).env("MDBOOK_LOG", "warn"))?;
    let mut check = Command::new(lychee);
    check.args(["--offline", "--include-fragments", "--no-progress", "--root-dir"]);
    stage::run(check.arg(dir.join("site")).arg("site/**/*.html").current_dir(dir))
}

fn dir() -> PathBuf {
    workspace::target().join("book")
}

fn write_input(dir: &Path) -> Result<()> {
    let checkout = tidy::files()?.into_iter().map(|file| (file.path, file.text)).collect();
    let site = pages::collect(&checkout);
    let source = dir.join("src");
    write(&source.join("SUMMARY.md"), navigation::summary(&site.pages))?;
    for (path, text) in &site.pages {
        write(&source.join(path), text)?;
    }
    for path in &site.assets {
        let bytes = fs::read(workspace::root().join(path)).with_context(|| format!("read {path}"))?;
        write(&source.join(path), bytes)?;
    }
    let home = repository::url()?.map(|url| format!("git-repository-url = \"{url}\"\n"));
    write(&dir.join("book.toml"), CONFIG.to_owned() + &home.unwrap_or_default())?;
    write(&dir.join("style.css"), STYLE)
}

fn write(path: &Path, contents: impl AsRef<[u8]>) -> Result<()> {
    fs::create_dir_all(path.parent().context("the path has no parent")?)?;
    fs::write(path, contents).with_context(|| format!("write {}", path.display()))
}
