//! Derives the path of the Go client's module from the [repository's URL](crate::repository), and renames it wherever it is used.

use anyhow::{Context, Result, ensure};

use crate::stage::Outcome;
use crate::{repository, tidy};

const DIR: &str = "bindings/go";
const MANIFEST: &str = "bindings/go/go.mod";
/// The path without a URL. Users then need a `replace` directive.
const LOCAL_PATH: &str = "ferrite";
/// The text around the path in `go.mod` files and in the manual, except in imports.
const MENTIONS: [(&str, &str); 8] = [
    ("module ", "\n"),
    ("require ", " v"),
    ("replace ", " =>"),
    ("-require ", "@"),
    ("-replace ", "="),
    ("go doc -all ", "`"),
    ("`", "/tuple`"),
    ("`", "/ferritetest`"),
];

pub fn generate() -> Result<Outcome> {
    let (old, new) = (current_path()?, path_for(repository::url()?.as_deref()));
    let mut files = tidy::files()?;
    // The manifest comes last, so that repeating an interrupted run finishes it.
    files.sort_by_key(|file| file.path == MANIFEST);
    for file in files.iter().filter(|file| can_name_module(&file.path)) {
        let renamed = rename(&file.text, &old, &new);
        if renamed != file.text {
            super::write(&file.path, &renamed)?;
        }
    }
    Ok(Outcome::Passed)
}

pub fn check() -> Result<Outcome> {
    let (found, expected) = (current_path()?, path_for(repository::url()?.as_deref()));
    ensure!(
        found == expected,
        "{MANIFEST} declares the module {found} instead of {expected}; run `cargo xtask codegen repository`"
    );
    Ok(Outcome::Passed)
}

fn current_path() -> Result<String> {
    let manifest = super::read(MANIFEST);
    let path = manifest.lines().find_map(|line| line.strip_prefix("module "));
    Ok(path.with_context(|| format!("{MANIFEST} declares no module"))?.to_owned())
}

fn path_for(url: Option<&str>) -> String {
    url.map_or(LOCAL_PATH.to_owned(), |url| {
        format!("{}/{DIR}", url.trim_start_matches("https://"))
    })
}

fn can_name_module(path: &str) -> bool {
    [".go", "/go.mod", ".md"].iter().any(|ending| path.ends_with(ending))
}

fn rename(text: &str, old: &str, new: &str) -> String {
    let rename_line = |line: &str| {
        let import = line.trim().trim_start_matches("import ");
        let package = import
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"')?.strip_prefix(old));
        if package.is_some_and(|package| package.is_empty() || package.starts_with('/')) {
            return line.replacen(old, new, 1);
        }
        MENTIONS.iter().fold(line.to_owned(), |line, (before, after)| {
            line.replace(&format!("{before}{old}{after}"), &format!("{before}{new}{after}"))
        })
    };
    text.split_inclusive('\n').map(rename_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: Option<&str> = Some("https://example.com/a/b");

    #[test]
    fn only_the_module_is_renamed() {
        let text = "module @\nimport \"@\"\n\t\"@/tuple\"\ngo mod edit -require @@v0.0.0 -replace @=../go\n\
            run(\"ferrite\")\nbackend = \"ferrite\"\n\t\"ferrite-other\"\nmodule ferrite/ecosystem\n";
        let with = |path: &str| text.replace('@', path).replace(&format!("{path}v0"), "@v0");
        let renamed = rename(&with("ferrite"), &path_for(None), &path_for(EXAMPLE));
        assert_eq!(renamed, with("example.com/a/b/bindings/go"));
    }

    #[test]
    fn a_url_reaches_every_file_that_uses_the_module() {
        let (old, new) = (current_path().unwrap(), path_for(EXAMPLE));
        let mut changed = Vec::new();
        for file in tidy::files().unwrap().into_iter().filter(|file| can_name_module(&file.path)) {
            let renamed = rename(&file.text, &old, &new);
            for package in ["tuple", "ferritetest"] {
                assert!(!renamed.contains(&format!("{old}/{package}\"")), "{}", file.path);
            }
            assert_eq!(rename(&renamed, &new, &old), file.text, "{}", file.path);
            changed.extend((renamed != file.text).then_some(file.path));
        }
        for path in [
            MANIFEST,
            "examples/go/go.mod",
            "examples/go/main.go",
            "docs/build/clients/go.md",
        ] {
            assert!(changed.iter().any(|changed| changed == path), "{path}");
        }
    }
}
