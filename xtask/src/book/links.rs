//! Finds the relative links of a Markdown page.

use std::ops::Range;

pub struct Link {
    /// The path of the target from the root of the checkout.
    pub target: String,
    /// The bytes of the text that name the target, without an anchor.
    pub span: Range<usize>,
}

/// Returns the links in `text`, which is a part of `page`. Code can look like a link, so a target need not exist.
pub fn find(page: &str, text: &str) -> Vec<Link> {
    let link = |(at, _): (usize, &str)| {
        let start = at + "](".len();
        let span = start..start + text[start..].find([')', '#'])?;
        let target = resolve(page, &text[span.clone()])?;
        Some(Link { target, span })
    };
    text.match_indices("](").filter_map(link).collect()
}

/// Returns the link from `page` to `target`.
pub fn relative(page: &str, target: &str) -> String {
    "../".repeat(page.matches('/').count()) + target
}

fn resolve(page: &str, link: &str) -> Option<String> {
    if link.is_empty() || link.contains(':') {
        return None;
    }
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in link.split('/') {
        match part {
            "" | "." => {}
            ".." => parts.truncate(parts.len().checked_sub(1)?),
            _ => parts.push(part),
        }
    }
    Some(parts.join("/"))
}
