//! Collects the pages of the site: the manual, and everything in the checkout that its links reach.
//!
//! A linked source file or directory becomes a page under [`SOURCES`]. The site therefore needs no repository to link to, and shows
//! the code of the commit that it describes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use super::links;

/// Texts by their paths from the root.
pub type Texts = BTreeMap<String, String>;

pub const FRONT_PAGE: &str = "README.md";
pub const MANUAL: &str = "docs/";
pub const SOURCES: &str = "source/";

#[derive(Default)]
pub struct Site {
    pub pages: Texts,
    /// Images, and files of the manual that a reader downloads. They are copied as they are.
    pub assets: BTreeSet<String>,
}

pub fn collect(checkout: &Texts) -> Site {
    let is_page = |path: &str| path.ends_with(".md") && checkout.contains_key(path);
    let roots = checkout.keys().filter(|path| *path == FRONT_PAGE || path.starts_with(MANUAL));
    let mut pending: Vec<String> = roots.filter(|path| is_page(path)).cloned().collect();
    let mut site = Site::default();
    while let Some(page) = pending.pop() {
        if site.pages.contains_key(&page) {
            continue;
        }
        let mut text = checkout[&page].clone();
        // From the end, so that a replacement moves none of the remaining links.
        for (link, target) in links::find(&page, &text).into_iter().rev() {
            if is_page(&target) {
                pending.push(target);
            } else if target.ends_with(".png") || (target.starts_with(MANUAL) && checkout.contains_key(&target)) {
                site.assets.insert(target);
            } else if let Some((span, listing)) = link.path_span.zip(listing(checkout, &target)) {
                // Web servers often hide the names that start with a dot.
                let path = format!("{SOURCES}{}.md", target.trim_start_matches('.'));
                text.replace_range(span, &links::relative(&page, &path));
                site.pages.insert(path, listing);
            }
        }
        site.pages
            .insert(page, text.split_inclusive('\n').map(without_test_options).collect());
    }
    site
}

/// Returns a page that shows the file `target`, or all files in that directory.
fn listing(checkout: &Texts, target: &str) -> Option<String> {
    let mut page = String::new();
    for (path, text) in checkout {
        match path.strip_prefix(target) {
            Some("") => {}
            Some(rest) if rest.starts_with('/') => writeln!(page, "\n## `{}`", &rest[1..]).ok()?,
            _ => continue,
        }
        // With `rs` instead of `rust`, mdBook neither hides lines nor adds a `main`.
        let language = path.rsplit_once('.').map_or("text", |(_, extension)| extension);
        let longest_fence = text.split(|c| c != '`').map(str::len).max().unwrap_or(0);
        let fence = "`".repeat(longest_fence.max(2) + 1);
        writeln!(page, "\n{fence}{language}\n{}\n{fence}", text.trim_end()).ok()?;
    }
    (!page.is_empty()).then(|| format!("# `{target}`\n{page}"))
}

/// Removes the words after the language of a code block, which mdBook would turn into CSS classes.
fn without_test_options(line: &str) -> String {
    let indent = line.len() - line.trim_start().len();
    match line[indent..].split_once(' ') {
        Some((start, rest)) if start.starts_with("```") && !rest.contains('`') => format!("{}{start}\n", &line[..indent]),
        _ => line.to_owned(),
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// `DOCS` stands for the manual's directory, because tidy rejects the paths of pages that do not exist.
    pub fn texts(files: &[(&str, &str)]) -> Texts {
        let pair = |(path, text): &(&str, &str)| (path.replace("DOCS", "docs"), text.to_string());
        files.iter().map(pair).collect()
    }

    #[test]
    fn links_that_leave_the_manual_lead_to_pages_of_the_site() {
        let site = collect(&texts(&[
            (
                "DOCS/a/b.md",
                "[c](../../C.md#x) [d](../../d/) [e](e.yml) ![f](f.png) [g](https://example.com/d)\n",
            ),
            ("DOCS/a/e.yml", ""),
            ("C.md", "[h](.ci/h.rs)\n```cpp no-run: a reason\n[](int i) {}\n```\n"),
            (".ci/h.rs", "/// ```\n"),
            ("d/j.py", "pass\n"),
            ("d2/unlinked.md", ""),
        ]));
        let expected = texts(&[
            (
                "DOCS/a/b.md",
                "[c](../../C.md#x) [d](../../source/d.md) [e](e.yml) ![f](f.png) [g](https://example.com/d)\n",
            ),
            ("C.md", "[h](source/ci/h.rs.md)\n```cpp\n[](int i) {}\n```\n"),
            ("source/ci/h.rs.md", "# `.ci/h.rs`\n\n````rs\n/// ```\n````\n"),
            ("source/d.md", "# `d`\n\n## `j.py`\n\n```py\npass\n```\n"),
        ]);
        assert_eq!(site.pages, expected);
        assert_eq!(Vec::from_iter(site.assets), ["docs/a/e.yml", "docs/a/f.png"]);
    }
}
