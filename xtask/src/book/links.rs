//! Resolves the relative links of a page to paths in the checkout.

use crate::markdown::{self, Link};

/// Returns the links in `text`, which is a part of `page`, each with the path of its target from the root of the checkout.
pub fn find(page: &str, text: &str) -> Vec<(Link, String)> {
    let with_target = |link: Link| resolve(page, &link.path).map(|target| (link, target));
    markdown::links(text).into_iter().filter_map(with_target).collect()
}

/// Returns the link from `page` to `target`.
pub fn relative(page: &str, target: &str) -> String {
    "../".repeat(page.matches('/').count()) + target
}

fn resolve(page: &str, link: &str) -> Option<String> {
    if link.is_empty() {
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
