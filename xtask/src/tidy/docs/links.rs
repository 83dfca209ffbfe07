//! Finds links in Markdown, and paths of the manual in other files, whose page or heading is missing.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::tidy::{Fault, File};
use crate::workspace;

pub fn dead_link(file: &File) -> Vec<Fault> {
    let (folder, links) = if file.path.ends_with(".md") {
        (
            Path::new(&file.path).parent().unwrap_or(Path::new("")),
            markdown_links(&file.text),
        )
    } else {
        (Path::new(""), mentioned_pages(file))
    };
    let fault = |(line, link)| problem(file, folder, link).map(|what| Fault { line, what });
    links.into_iter().filter_map(fault).collect()
}

fn problem(file: &File, folder: &Path, link: &str) -> Option<String> {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = workspace::root().join(folder).join(path);
    let page = match path {
        "" => file.text.clone(),
        _ if !target.exists() => return Some(format!("no file {path}")),
        _ if path.ends_with(".md") => fs::read_to_string(target).unwrap_or_default(),
        _ => return None,
    };
    (!anchor.is_empty() && !anchors(&page).contains(anchor)).then(|| format!("no heading for {link}"))
}

/// Returns the relative links with their line numbers.
fn markdown_links(markdown: &str) -> Vec<(usize, &str)> {
    let mut links = Vec::new();
    for (line, text) in prose(markdown) {
        links.extend(
            text.split("](")
                .skip(1)
                .filter_map(|rest| Some((line, rest.split(')').next()?))),
        );
    }
    links.retain(|(_, link)| !link.contains("://") && !link.starts_with("mailto:"));
    links
}

/// Returns the paths of Markdown files that start with `docs/`, perhaps after `../`, with their line numbers.
fn mentioned_pages(file: &File) -> Vec<(usize, &str)> {
    let mut paths = Vec::new();
    for (line, text) in file.lines() {
        let words = text.split(|c: char| !c.is_alphanumeric() && !"/.-_#".contains(c));
        paths.extend(words.map(|word| (line, word.trim_start_matches("../").trim_end_matches('.'))));
    }
    paths.retain(|(_, path)| path.starts_with("docs/") && (path.ends_with(".md") || path.contains(".md#")));
    paths
}

/// Returns the numbered lines outside code blocks.
fn prose(markdown: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut fence = 0;
    (1..).zip(markdown.lines()).filter(move |(_, text)| {
        let ticks = text.trim_start().bytes().take_while(|byte| *byte == b'`').count();
        if ticks >= fence.max(3) {
            fence = if fence == 0 { ticks } else { 0 };
        }
        fence == 0
    })
}

/// Returns the anchors that GitHub gives to the headings. It numbers repeated ones.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose(markdown).filter_map(|(_, text)| text.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' ')) {
        let mut parts = heading.split("](");
        let mut slug = parts.next().unwrap_or_default().to_owned();
        slug.extend(parts.filter_map(|rest| Some(rest.split_once(')')?.1)));
        slug = slug.to_lowercase().replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        let mut candidates = std::iter::once(slug.clone()).chain((1..).map(|n| format!("{slug}-{n}")));
        anchors.extend(candidates.find(|candidate| !anchors.contains(candidate)));
    }
    anchors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::docs::rules;
    use crate::tidy::tests::must_find;

    /// `DOCS` stands for the manual's directory, so that this file passes its own rule.
    fn dead_lines(path: &str, text: &str) -> Vec<usize> {
        must_find(rules(), "dead-link", path, &text.replace("DOCS", "docs"))
    }

    #[test]
    fn links_need_a_file_and_a_heading() {
        let text = "# Part\n[a](STYLE.md#style-guide) [b](https://example.com#x) [c](#part)\n[d](DOCS/none.md)\n\
            ````\n```\n[](int e) {}\n````\n[f](#none)\n[g](STYLE.md#none)\n";
        assert_eq!(dead_lines("README.md", text), [3, 8, 9]);
    }

    #[test]
    fn anchors_follow_github() {
        let found = anchors("# PD's `a_b`, pub/sub\n## [Server](x.md)\n```\n# comment\n```\n## [server]\n");
        assert_eq!(Vec::from_iter(found), ["pds-a_b-pubsub", "server", "server-1"]);
    }

    #[test]
    fn source_files_name_existing_pages() {
        let text =
            "DOCS/README.md, DOCS/{page}.md, https://example.com/DOCS/a.md\nSee DOCS/none.md.\n\"../DOCS/README.md#none\"\n";
        assert_eq!(dead_lines("a.rs", text), [2, 3]);
    }
}
