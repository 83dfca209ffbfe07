//! Generates the third-party notices in `packaging/notices`.
//!
//! `cargo tree` lists the crates of an artifact, and cargo-about selects their licenses and finds the texts. It knows only what a
//! crate declares, so the other notices in each crate are added, such as those of a bundled C library. The list includes build
//! dependencies, because some carry code that is linked in.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use serde_json::Value;

use super::licenses::{Contents, GO_MODULE, LICENSE};
use super::{VERSION, files_below, read, write};
use crate::stage::{self, Outcome};
use crate::target::Target;
use crate::tools;
use crate::workspace::{self, SERVICES};

const SERVER: &str = "ferrite-server";
/// Each generated file, its packages, and its sections in `packaging/notices/parts`.
const FILES: [(Contents, &[&str], &[&str]); 4] = [
    (Contents::Source, &[], &["source", "protocol"]),
    (
        Contents::Client,
        &[
            "ferrite-client-c",
            "ferrite-client-java",
            "ferrite-client-node",
            "ferrite-client-python",
        ],
        &["binary", "protocol"],
    ),
    (Contents::Server, &[SERVER], &["binary", "protocol", "server"]),
    (
        Contents::Services,
        &[SERVER, SERVICES[0], SERVICES[1], SERVICES[2]],
        &["binary", "protocol", "server", "services"],
    ),
];
/// How the name of a license file, or of a directory of them, starts. cargo-about handles those in a crate's root.
const LICENSE_NAMES: [&str; 4] = ["licence", "license", "unlicense", "copying"];
/// The same for files that accompany a license.
const NOTICE_NAMES: [&str; 3] = ["copyright", "notice", "patents"];
/// Directories whose files reach no binary.
const UNUSED_DIRS: [&str; 6] = ["assets", "contrib", "examples", "programs", "release", "tests"];
/// Copyleft alternatives that we do not choose.
const ALTERNATIVES: [(&str, &str); 1] = [("zstd-sys", "zstd/COPYING")];
/// Notices inside other files: the crate, the file, and the notice's first and last words.
const EXCERPTS: [(&str, &str, &str, &str); 3] = [
    ("lua-src", "lua-5.1.5/lua.h", "* Copyright (C) 1994", "IN THE SOFTWARE."),
    (
        "turbojpeg-sys",
        "libjpeg-turbo/README.ijg",
        "The authors make NO WARRANTY",
        "assumed by the product vendor.",
    ),
    (
        "zstd-sys",
        "zstd/lib/dictBuilder/divsufsort.c",
        " * divsufsort.c",
        "IN THE SOFTWARE.",
    ),
];
const APACHE_TERMS: (&str, &str) = (
    "TERMS AND CONDITIONS FOR USE, REPRODUCTION, AND DISTRIBUTION",
    "END OF TERMS AND CONDITIONS",
);

struct Crate {
    name: String,
    /// An SPDX expression.
    license: String,
    /// The texts of the selected licenses.
    licenses: Vec<Text>,
    /// True if cargo-about has recognized no file for a license that names its holders, and has used the standard text.
    lacks_copyright: bool,
    dir: PathBuf,
}

/// A license's text, and where it comes from.
#[derive(Clone)]
struct Text {
    origin: String,
    text: String,
}

/// Rewrites the notices, and the Go module's copies.
pub fn update() -> Result<Outcome> {
    for (path, text) in generate()? {
        write(&path, &text)?;
    }
    Contents::Source.add_licenses(&workspace::root().join(GO_MODULE))?;
    Ok(Outcome::Passed)
}

/// Fails if the notices do not fit the dependencies.
pub fn check() -> Result<Outcome> {
    for (path, text) in generate()? {
        ensure!(
            read(&path)? == text,
            "{} is out of date; run `cargo xtask dist --notices`, and commit the result",
            path.display()
        );
    }
    Ok(Outcome::Passed)
}

fn generate() -> Result<Vec<(PathBuf, String)>> {
    let (crates, tree) = (all_crates()?, dependency_tree()?);
    let mut files = Vec::new();
    for (contents, packages, parts) in FILES {
        let mut text = "Third-party notices of Ferrite\n".to_owned();
        for part in parts {
            text += &format!("\n{}", read(&part_file(part))?);
        }
        if !packages.is_empty() {
            text += &render(&used_by(packages, &tree)?, &crates)?;
        }
        files.push((contents.notices(), text));
    }
    Ok(files)
}

fn part_file(name: &str) -> PathBuf {
    workspace::root().join(format!("packaging/notices/parts/{name}.txt"))
}

/// Returns the third-party crates of the workspace by `NAME VERSION`.
fn all_crates() -> Result<BTreeMap<String, Crate>> {
    // Online, cargo-about would also read the crates' repositories, and its result would depend on the network.
    stage::must(&mut workspace::cargo(&["fetch", "--locked", "--quiet"]))?;
    let mut about = Command::new(tools::cargo_about()?);
    workspace::configure(&mut about);
    about.args(["generate", "--frozen", "--workspace", "--fail", "--format=json"]);
    about.arg("--config=packaging/notices/about.toml");
    about.args(
        Target::value_variants()
            .iter()
            .map(|target| format!("--target={}", target.triple())),
    );
    Ok(crates_in(&serde_json::from_str(&stage::output(&mut about)?)?))
}

/// Reads cargo-about's report.
fn crates_in(report: &Value) -> BTreeMap<String, Crate> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let mut crates = BTreeMap::new();
    for license in list(&report["licenses"]) {
        let users = list(&license["used_by"]);
        let packages = users.iter().map(|user| &user["crate"]);
        for package in packages.filter(|package| !package["source"].is_null()) {
            let (name, version) = (text(&package["name"]), text(&package["version"]));
            let mut origin = text(&license["id"]);
            let lacks_copyright = license["source_path"].is_null() && origin != "Apache-2.0";
            if lacks_copyright {
                let authors = Vec::from_iter(list(&package["authors"]).iter().map(text));
                let holders = match Vec::from_iter(authors.iter().filter_map(|author| author.split(" <").next())).join(", ") {
                    names if names.is_empty() => format!("the authors of {name}"),
                    names => names,
                };
                origin += &format!(", in its standard text; the crate is by {holders}");
            }
            let found = crates.entry(format!("{name} {version}")).or_insert_with(|| Crate {
                name,
                license: text(&package["license"]),
                licenses: Vec::new(),
                lacks_copyright: false,
                dir: Path::new(&text(&package["manifest_path"])).with_file_name(""),
            });
            found.lacks_copyright |= lacks_copyright;
            let text = text(&license["text"]);
            found.licenses.push(Text { origin, text });
        }
    }
    crates
}

/// Returns a line `DEPTH NAME vVERSION` for each dependency. All packages are selected together, as in the build of `dist`, because
/// a feature that one of them enables can add crates to another.
fn dependency_tree() -> Result<String> {
    let mut cargo = workspace::cargo(&["tree", "--locked", "--edges=no-dev", "--prefix=depth", "--format= {p}"]);
    let packages = FILES.iter().flat_map(|(_, packages, _)| *packages);
    cargo.args(packages.map(|package| format!("--package={package}")));
    for target in Target::value_variants() {
        cargo.args(["--target", &target.triple()]);
    }
    stage::output(&mut cargo)
}

/// Returns `packages` and all that they depend on in `tree`, as `NAME VERSION`. Cargo prints a crate's dependencies only once.
fn used_by(packages: &[&str], tree: &str) -> Result<BTreeSet<String>> {
    let (mut edges, mut ancestors) = (Vec::new(), Vec::<String>::new());
    for line in tree.lines().filter(|line| !line.is_empty()) {
        let [depth, name, version, ..] = Vec::from_iter(line.split(' '))[..] else {
            bail!("unexpected output from cargo tree: {line}");
        };
        let id = format!("{name} {}", version.trim_start_matches('v'));
        ancestors.truncate(depth.parse()?);
        edges.extend(ancestors.last().map(|parent| (parent.clone(), id.clone())));
        ancestors.push(id);
    }
    let mut used = BTreeSet::new();
    let mut pending = Vec::from_iter(packages.iter().map(|package| format!("{package} {VERSION}")));
    while let Some(id) = pending.pop() {
        if used.insert(id.clone()) {
            pending.extend(
                edges
                    .iter()
                    .filter(|(parent, _)| *parent == id)
                    .map(|(_, child)| child.clone()),
            );
        }
    }
    Ok(used)
}

/// Lists the third-party crates, and then each distinct text once, below the crates that have it.
fn render(used: &BTreeSet<String>, crates: &BTreeMap<String, Crate>) -> Result<String> {
    let mut rendered = "\nCrates\n------\n\n".to_owned();
    let mut distinct: BTreeMap<String, (BTreeSet<String>, String)> = BTreeMap::new();
    for id in used.iter().filter(|id| !id.starts_with("ferrite-")) {
        let found = crates
            .get(id)
            .with_context(|| format!("cargo-about has no license for {id}"))?;
        rendered += &format!("{id}: {}\n", found.license);
        let texts = found.texts();
        for Text { origin, text } in texts.with_context(|| format!("collect the notices of {id}"))? {
            let text = shorten(&text);
            let words = Vec::from_iter(text.split_whitespace()).join(" ");
            let (origins, _) = distinct.entry(words).or_insert((BTreeSet::new(), text));
            origins.insert(format!("{id}: {origin}\n"));
        }
    }
    let rule = "=".repeat(80);
    for (origins, text) in BTreeSet::from_iter(distinct.into_values()) {
        rendered += &format!("\n{rule}\n{}{rule}\n\n{text}\n", String::from_iter(origins));
    }
    Ok(rendered)
}

/// Removes needless whitespace, and replaces the terms of the Apache License, which most crates repeat, with a reference.
fn shorten(text: &str) -> String {
    let text = match excerpt(text, APACHE_TERMS.0, APACHE_TERMS.1) {
        Some(terms) => text.replace(terms, &format!("[Sections 1 to 9 are in the file {LICENSE}.]")),
        None => text.to_owned(),
    };
    let lines = Vec::from_iter(text.lines().map(|line| line.trim_end().replace('\t', "    ")));
    lines.join("\n").trim_matches('\n').to_owned()
}

fn excerpt<'a>(text: &'a str, first: &str, last: &str) -> Option<&'a str> {
    let rest = &text[text.find(first)?..];
    Some(&rest[..rest.find(last)? + last.len()])
}

impl Crate {
    /// Returns all its notices.
    fn texts(&self) -> Result<Vec<Text>> {
        let mut texts = [self.licenses.clone(), self.further_notices()?].concat();
        for (_, file, first, last) in EXCERPTS.iter().filter(|(name, ..)| *name == self.name) {
            let whole = read(&self.dir.join(file))?;
            let text = excerpt(&whole, first, last).with_context(|| format!("{file} has changed; update EXCERPTS"))?;
            texts.push(Text {
                origin: (*file).to_owned(),
                text: text.to_owned(),
            });
        }
        Ok(texts)
    }

    fn further_notices(&self) -> Result<Vec<Text>> {
        let mut texts = Vec::new();
        for path in files_below(&self.dir)? {
            let origin = path.strip_prefix(&self.dir)?.to_string_lossy().into_owned();
            if self.is_further_notice(&origin) && !ALTERNATIVES.contains(&(&self.name, &origin)) {
                let text = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
                ensure!(
                    !(text.trim_start().starts_with("GNU ") && text.contains("GENERAL PUBLIC LICENSE")),
                    "{origin} is a GNU license; if it is only an alternative, add it to ALTERNATIVES"
                );
                texts.push(Text { origin, text });
            }
        }
        Ok(texts)
    }

    fn is_further_notice(&self, path: &str) -> bool {
        let path = path.to_lowercase();
        let parts = Vec::from_iter(path.split('/'));
        let has = |parts: &[&str], names: &[&str]| parts.iter().any(|part| names.iter().any(|name| part.starts_with(name)));
        let unhandled = if self.lacks_copyright { &parts[..] } else { &parts[1..] };
        let is_notice = has(&parts, &NOTICE_NAMES) || has(unhandled, &LICENSE_NAMES);
        is_notice && !parts.iter().any(|part| UNUSED_DIRS.contains(part)) && !path.ends_with(".rs")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notices_of(files: &[(&str, &str)]) -> Result<String> {
        let dir = tempfile::tempdir()?;
        for (path, text) in files {
            write(&dir.path().join(path), text)?;
        }
        let package = serde_json::json!({
            "name": "codec-sys",
            "version": "1",
            "source": "registry",
            "authors": ["Example <a@example.com>"],
            "manifest_path": dir.path().join("Cargo.toml"),
        });
        let report =
            serde_json::json!({ "licenses": [{ "id": "MIT", "text": "Of the crate", "used_by": [{ "crate": package }] }] });
        render(&["codec-sys 1".to_owned()].into(), &crates_in(&report))
    }

    #[test]
    fn a_package_gets_the_dependencies_that_were_printed_below_another() {
        let tree = format!("0 a v{VERSION} (a)\n1 x v1\n2 y v2\n1 z v3\n\n0 b v{VERSION} (b)\n1 x v1 (*)\n");
        let used = Vec::from_iter(used_by(&["b"], &tree).unwrap());
        assert_eq!(used, [format!("b {VERSION}").as_str(), "x 1", "y 2"]);
    }

    #[test]
    fn a_bundled_library_adds_its_license_but_does_not_replace_the_crates() {
        let files = [("vendor/COPYING", "Of the library"), ("vendor/tests/COPYING", "Of its tests")];
        let notices = notices_of(&files).unwrap();
        assert!(notices.contains("Of the library") && !notices.contains("Of its tests"));
        assert!(notices.contains("by Example\n") && notices.contains("Of the crate"));
    }

    #[test]
    fn a_license_file_that_was_not_recognized_is_kept() {
        assert!(
            notices_of(&[("LICENSE", "In other words")])
                .unwrap()
                .contains("In other words")
        );
    }

    #[test]
    fn bundled_copyleft_is_an_error() {
        let error = notices_of(&[("vendor/COPYING", "  GNU GENERAL PUBLIC LICENSE")]).unwrap_err();
        assert!(format!("{error:#}").contains("vendor/COPYING is a GNU"));
    }

    #[test]
    fn what_surrounds_the_apache_terms_is_kept() {
        let text = format!(
            "Before\n{}\n1. Definitions\n{}\nAn exception\n",
            APACHE_TERMS.0, APACHE_TERMS.1
        );
        assert_eq!(
            shorten(&text),
            "Before\n[Sections 1 to 9 are in the file LICENSE.]\nAn exception"
        );
    }
}
