//! Finds the links and the anchors of a Markdown page. Code blocks and HTML comments have neither.

use std::collections::BTreeSet;
use std::ops::Range;

use pulldown_cmark::{Event, LinkType, Options, Parser, Tag, TagEnd};

/// A link or an image that leads to a file, or to a heading of its own page.
pub struct Link {
    /// Relative to the page. It is empty for the page itself.
    pub path: String,
    /// Empty, or `#` and a name.
    pub anchor: String,
    /// The bytes from its `[` or `![` to its end.
    pub span: Range<usize>,
    /// The bytes of `path`. A link by reference has none.
    pub path_span: Option<Range<usize>>,
}

impl Link {
    /// Returns the one-based line in `markdown` on which it ends.
    pub fn line(&self, markdown: &str) -> usize {
        markdown[..self.span.end].matches('\n').count() + 1
    }
}

/// Returns the relative links, in the order of their ends.
pub fn links(markdown: &str) -> Vec<Link> {
    let link = |(event, span): (Event, Range<usize>)| {
        let Event::Start(Tag::Link { link_type, dest_url, .. } | Tag::Image { link_type, dest_url, .. }) = event else {
            return None;
        };
        let (path, anchor) = dest_url.split_at(dest_url.find('#').unwrap_or(dest_url.len()));
        let start = markdown[span.clone()]
            .rfind(&*dest_url)
            .filter(|_| link_type == LinkType::Inline);
        (!path.contains(':') && link_type != LinkType::Email).then(|| Link {
            path: path.into(),
            anchor: anchor.into(),
            path_span: start.map(|start| span.start + start..span.start + start + path.len()),
            span,
        })
    };
    let mut links = Vec::from_iter(parser(markdown).into_offset_iter().filter_map(link));
    links.sort_by_key(|link| link.span.end);
    links
}

/// Returns the anchors that GitHub gives to the headings, with their `#`. It numbers repeated ones.
pub fn anchors(markdown: &str) -> BTreeSet<String> {
    let (mut anchors, mut text) = (BTreeSet::new(), String::new());
    for event in parser(markdown) {
        match event {
            Event::Start(Tag::Heading { .. }) => text.clear(),
            Event::Text(part) | Event::Code(part) => text += &part,
            Event::End(TagEnd::Heading(_)) => {
                let mut slug = text.to_lowercase().replace(' ', "-");
                slug.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
                let mut candidates = std::iter::once(format!("#{slug}")).chain((1..).map(|n| format!("#{slug}-{n}")));
                anchors.extend(candidates.find(|candidate| !anchors.contains(candidate)));
            }
            _ => {}
        }
    }
    anchors
}

fn parser(markdown: &str) -> Parser<'_> {
    Parser::new_ext(markdown, Options::ENABLE_TABLES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_relative_links_outside_code_are_found() {
        let page = "[![a](a.png)](b.md#c) `[d](d.md)` [e](https://example.com) <f@example.com>\n\n\
            ```\n[](int g) {}\n```\n[two\nlines](#h) [i][j]\n\n[j]: j.md\n";
        let found = Vec::from_iter(links(page).into_iter().map(|link| {
            let written = link.path_span.clone().map(|span| &page[span]);
            (link.line(page), link.path + &link.anchor, written)
        }));
        let expected = [
            (1, "a.png", Some("a.png")),
            (1, "b.md#c", Some("b.md")),
            (7, "#h", Some("")),
            (7, "j.md", None),
        ];
        assert_eq!(found, expected.map(|(line, url, written)| (line, url.to_owned(), written)));
    }

    #[test]
    fn anchors_follow_github() {
        let found = anchors("# PD's `a_b`, pub/sub\n## [Server](x.md)\n```\n# comment\n```\n## [server]\n");
        assert_eq!(Vec::from_iter(found), ["#pds-a_b-pubsub", "#server", "#server-1"]);
    }
}
