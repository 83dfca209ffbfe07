//! Finds links in Markdown, and paths of the manual in other files, whose page or heading is missing.

use std::fs;
use std::path::Path;

use crate::tidy::{Fault, File};
use crate::{markdown, workspace};

pub fn dead_link(file: &File) -> Vec<Fault> {
    if !file.path.ends_with(".md") {
        let fault = |(line, mention): (usize, &str)| {
            let (path, anchor) = mention.split_at(mention.find('#').unwrap_or(mention.len()));
            problem(file, Path::new(""), path, anchor).map(|what| Fault { line, what })
        };
        return mentioned_pages(file).into_iter().filter_map(fault).collect();
    }
    let folder = Path::new(&file.path).parent().unwrap_or(Path::new(""));
    let fault = |link: markdown::Link| {
        let what = problem(file, folder, &link.path, &link.anchor)?;
        let line = link.line(&file.text);
        Some(Fault { line, what })
    };
    markdown::links(&file.text).into_iter().filter_map(fault).collect()
}

fn problem(file: &File, folder: &Path, path: &str, anchor: &str) -> Option<String> {
    let target = workspace::root().join(folder).join(path);
    let page = match path {
        _ if !target.exists() => return Some(format!("no file {path}")),
        _ if anchor.is_empty() => return None,
        "" => file.text.clone(),
        _ if path.ends_with(".md") => fs::read_to_string(target).unwrap_or_default(),
        _ => return None,
    };
    (!markdown::anchors(&page).contains(anchor)).then(|| format!("no heading for {path}{anchor}"))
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

#[cfg(test)]
mod tests {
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
    fn source_files_name_existing_pages() {
        let text =
            "DOCS/README.md, DOCS/{page}.md, https://example.com/DOCS/a.md\nSee DOCS/none.md.\n\"../DOCS/README.md#none\"\n";
        assert_eq!(dead_lines("a.rs", text), [2, 3]);
    }
}
