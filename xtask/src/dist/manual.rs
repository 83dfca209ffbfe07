//! The packaged manual. It has the layout of the checkout, but not the source code that its pages link to.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::{VERSION, copy, files_below, read, write};
use crate::stage::{self, Outcome};
use crate::{markdown, repository, tools, workspace};

const PAGES: [&str; 7] = [
    "docs",
    "README.md",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "STYLE.md",
];

/// Copies the manual to `dir`, which already has the license.
pub fn install(dir: &Path) -> Result<()> {
    for page in PAGES {
        copy(&workspace::root().join(page), &dir.join(page))?;
    }
    let (checkout, url) = (workspace::root().canonicalize()?, repository::url()?);
    for page in files_below(dir)? {
        if page.extension().is_some_and(|extension| extension == "md") {
            let original = checkout.join(page.strip_prefix(dir)?);
            let left_out = |link: &str| {
                let target = original.with_file_name(link).canonicalize().ok()?;
                let path = target.strip_prefix(&checkout).ok()?;
                (!dir.join(path).exists()).then(|| path.display().to_string())
            };
            write(&page, &replace_links(&read(&page)?, url.as_deref(), left_out))?;
        }
    }
    Ok(())
}

/// Fails if a page in `dir` links to a missing file or heading.
pub fn check_links(dir: &Path) -> Result<Outcome> {
    let mut lychee = match tools::lychee() {
        Ok(lychee) => Command::new(lychee),
        Err(error) => return Outcome::missing(error),
    };
    lychee.args(["--offline", "--include-fragments", "--no-progress", "**/*.md"]);
    stage::run(lychee.current_dir(dir))
}

/// Replaces each link for whose target `left_out` returns a path in the checkout. It then leads to the release's tag in the
/// repository at `url`, or else becomes text with that path.
fn replace_links(page: &str, url: Option<&str>, left_out: impl Fn(&str) -> Option<String>) -> String {
    let mut edits = Vec::new();
    for link in markdown::links(page) {
        let Some((span, path)) = link.path_span.zip(left_out(&link.path)) else {
            continue;
        };
        if let Some(url) = url {
            edits.push((span, format!("{url}/blob/v{VERSION}/{path}")));
            continue;
        }
        let (start, end) = (link.span.start, span.start - "](".len());
        let label = page[start..end].split_once('[').map_or("", |(_, label)| label);
        let note = (!label.contains(&path)).then(|| format!(" (`{path}` in the source)"));
        edits.push((start..end - label.len(), String::new()));
        edits.push((end..link.span.end, note.unwrap_or_default()));
    }
    edits.sort_by_key(|(span, _)| span.start);
    let mut result = page.to_owned();
    for (span, text) in edits.into_iter().rev() {
        result.replace_range(span, &text);
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_to_files_that_are_left_out_change() {
        let page = "[a](a.md), [the\n`[b]` test](../src/b.md#c), [`src/b.md`](../src/b.md) and [](int d) {}";
        let left_out = |link: &str| link.strip_prefix("../").map(str::to_owned);
        assert_eq!(
            replace_links(page, None, left_out),
            "[a](a.md), the\n`[b]` test (`src/b.md` in the source), `src/b.md` and [](int d) {}"
        );
        assert_eq!(
            replace_links(page, Some("https://example.com/r"), left_out),
            page.replace("../", &format!("https://example.com/r/blob/v{VERSION}/"))
        );
    }
}
