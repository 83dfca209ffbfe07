//! Derives mdBook's table of contents from the manual's front page.
//!
//! | On that page | In the navigation |
//! |---|---|
//! | A `##` heading | A part |
//! | A `###` heading, or a table's row | A group, which folds |
//! | A link | An entry with the title of its page. Only the first link below a heading counts |
//!
//! The pages in a directory are nested under its `README.md`, or under the page with the directory's name, in the order of that
//! page's links. Any other page is in the last part.

use std::collections::BTreeSet;

use super::links;
use super::pages::{FRONT_PAGE, SOURCES, Texts};

const CONTENTS: &str = "docs/README.md";

struct Summary<'a> {
    pages: &'a Texts,
    listed: BTreeSet<String>,
    text: String,
    /// The heading of the current group, until its first entry is written.
    pending_group: Option<&'a str>,
    depth: usize,
}

/// Returns the text of `SUMMARY.md`, which lists each page once.
pub fn summary(pages: &Texts) -> String {
    let contents = pages.get(CONTENTS).map_or("", String::as_str);
    let (introduction, parts) = contents.split_at(contents.find("\n## ").unwrap_or(contents.len()));
    let mut summary = Summary {
        pages,
        listed: BTreeSet::new(),
        text: "# Summary\n\n".to_owned(),
        pending_group: None,
        depth: 0,
    };
    let in_parts = targets(CONTENTS, parts);
    let mut first = vec![FRONT_PAGE.to_owned(), CONTENTS.to_owned()];
    first.extend(
        targets(CONTENTS, introduction)
            .into_iter()
            .filter(|page| !in_parts.contains(page)),
    );
    for page in first {
        if pages.contains_key(&page) && summary.listed.insert(page.clone()) {
            summary.text += &format!("[{}]({page})\n", summary.title(&page));
        }
    }
    let mut entries = links::find(CONTENTS, parts).into_iter().peekable();
    for (number, line) in (1..).zip(parts.lines()) {
        if let Some(part) = line.strip_prefix("## ") {
            summary.start_part(part);
        } else if let Some(group) = line
            .strip_prefix("### ")
            .or_else(|| Some(line.strip_prefix("| ")?.split_once(" |")?.0))
        {
            summary.start_group(group);
        }
        while let Some((_, page)) = entries.next_if(|(link, _)| link.line(parts) == number) {
            summary.add(&page);
        }
    }
    summary.start_part("Appendix");
    let (sources, others): (Vec<_>, Vec<_>) = pages.keys().partition(|page| page.starts_with(SOURCES));
    others.into_iter().for_each(|page| summary.add(page));
    summary.start_group("Source files");
    sources.into_iter().for_each(|page| summary.add(page));
    summary.text
}

impl<'a> Summary<'a> {
    fn start_part(&mut self, title: &str) {
        self.text += &format!("\n# {title}\n\n");
        (self.pending_group, self.depth) = (None, 0);
    }

    fn start_group(&mut self, title: &'a str) {
        (self.pending_group, self.depth) = (Some(title), 1);
    }

    /// Adds a page with those that are nested under it, unless it is listed already or is nested itself.
    fn add(&mut self, page: &str) {
        if self.pages.contains_key(page) && !self.listed.contains(page) && self.parent(page).is_none() {
            if let Some(group) = self.pending_group.take() {
                self.text += &format!("- [{group}]()\n");
            }
            self.add_tree(page, self.depth);
        }
    }

    fn add_tree(&mut self, page: &str, depth: usize) {
        if !self.listed.insert(page.to_owned()) {
            return;
        }
        self.text += &format!("{}- [{}]({page})\n", "  ".repeat(depth), self.title(page));
        let pages = self.pages;
        for child in targets(page, &pages[page]).iter().chain(pages.keys()) {
            if pages.contains_key(child) && self.parent(child).as_deref() == Some(page) {
                self.add_tree(child, depth + 1);
            }
        }
    }

    fn parent(&self, page: &str) -> Option<String> {
        let (dir, name) = page.rsplit_once('/')?;
        let mut candidates = [format!("{dir}/README.md"), format!("{dir}.md")].into_iter();
        candidates.find(|parent| name != "README.md" && parent != CONTENTS && self.pages.contains_key(parent))
    }

    fn title(&self, page: &str) -> String {
        let heading = self.pages[page].lines().find_map(|line| line.strip_prefix("# "));
        heading.unwrap_or(page).replace('`', "")
    }
}

fn targets(page: &str, text: &str) -> Vec<String> {
    links::find(page, text).into_iter().map(|(_, target)| target).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::book::pages::tests::texts;

    #[test]
    fn the_navigation_follows_the_front_page_and_has_each_page_once() {
        let contents = "# Manual\n[a](start.md) [b](b.md)\n## One\n[b](b.md#x) [d](c/d.md)\n### Group\n[c](c.md), [b](b.md)\n\
            ## Two\n| Subject | Pages |\n|---|---|\n| Row | [f](f/README.md) |\n";
        let pages = texts(&[
            ("README.md", "# Home"),
            ("DOCS/README.md", contents),
            ("DOCS/start.md", "# Start"),
            ("DOCS/b.md", "# `B`"),
            ("DOCS/c.md", "# C\n[e](c/e.md)"),
            ("DOCS/c/d.md", "# D"),
            ("DOCS/c/e.md", "# E"),
            ("DOCS/f/README.md", "# F"),
            ("DOCS/f/g.md", "# G"),
            ("DOCS/unlisted.md", "# Unlisted"),
            ("source/h.rs.md", "# `h.rs`"),
        ]);
        let expected = "# Summary

[Home](README.md)
[Manual](DOCS/README.md)
[Start](DOCS/start.md)

# One

- [B](DOCS/b.md)
- [Group]()
  - [C](DOCS/c.md)
    - [E](DOCS/c/e.md)
    - [D](DOCS/c/d.md)

# Two

- [Row]()
  - [F](DOCS/f/README.md)
    - [G](DOCS/f/g.md)

# Appendix

- [Unlisted](DOCS/unlisted.md)
- [Source files]()
  - [h.rs](source/h.rs.md)
";
        assert_eq!(summary(&pages), expected.replace("DOCS", "docs"));
    }
}
