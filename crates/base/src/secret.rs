//! Keeps private keys out of messages.
//!
//! Secret stores put the text of a file into a variable, so an option that expects a path or an address may hold a key instead.
//! An error that names such a value passes it through [`hide`].

use std::borrow::Cow;
use std::path::Path;

/// Takes the place of a key.
pub const HIDDEN: &str = "<the text of a key or certificate, not shown>";

/// The length of a master key in hexadecimal, and of the shortest private key in base64.
const ENCODED_KEY_CHARS_MIN: usize = 64;

/// Returns true if `value` looks like the content of a key file: PEM, or a long text in hexadecimal or base64.
pub fn is_key_text(value: &str) -> bool {
    // A client may have taken it for an address.
    let value = value.trim_start_matches("http://").trim_start_matches("https://");
    let is_encoded = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=\r\n".contains(&byte);
    // One character of 64 is a slash in base64, and about one of 8 in a path.
    let is_path = value.starts_with('/') || value.matches('/').count() * 12 > value.len();
    value.contains("-----BEGIN")
        || value.contains("PRIVATE KEY-----")
        || (value.len() >= ENCODED_KEY_CHARS_MIN && !is_path && value.trim().bytes().all(is_encoded))
}

/// Returns `value`, or [`HIDDEN`] if it [looks like a key](is_key_text).
pub fn hide(value: &str) -> &str {
    if is_key_text(value) { HIDDEN } else { value }
}

/// Like [`hide`], for a path.
pub fn hide_path(path: &Path) -> &Path {
    if is_key_text(&path.to_string_lossy()) {
        Path::new(HIDDEN)
    } else {
        path
    }
}

/// Removes the PEM sections from a message that other code has written. A section without an end takes the rest with it.
pub fn redact(message: &str) -> Cow<'_, str> {
    let Some((before, sections)) = message.split_once("-----BEGIN") else {
        return message.into();
    };
    let last = sections.rsplit("-----BEGIN").next().unwrap_or(sections);
    let end = last.split_once("-----END").and_then(|(_, label)| label.split_once("-----"));
    format!("{before}{HIDDEN}{}", end.map_or("", |(_, after)| after)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "-----BEGIN PRIVATE KEY-----\nsecret\n-----END PRIVATE KEY-----";

    #[test]
    fn keys_are_hidden_and_paths_are_not() {
        for key in [
            KEY,
            &format!("endpoints = a:1\n{KEY}"),
            &KEY[20..],
            &"0f".repeat(32),
            &"MIGHAgEAMBMG+yq/\n".repeat(4),
        ] {
            assert_eq!(hide(key), HIDDEN);
        }
        for path in ["", "shop.profile", &"secrets/".repeat(9), &format!("/{}", "0f".repeat(32))] {
            assert_eq!(hide(path), path);
        }
    }

    #[test]
    fn a_message_keeps_the_text_around_its_keys() {
        assert_eq!(
            redact(&format!("read {KEY}\n{KEY}: not found")),
            format!("read {HIDDEN}: not found")
        );
        assert_eq!(redact(&format!("read {KEY} {}", &KEY[..34])), format!("read {HIDDEN}"));
    }
}
