//! Formats keys for messages.

const EXCERPT_BYTES_MAX: usize = 60;

/// Quotes the start of a key or a line for a message.
pub fn excerpt(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    let (start, rest) = bytes.split_at(bytes.len().min(EXCERPT_BYTES_MAX));
    let ellipsis = if rest.is_empty() { "" } else { "..." };
    match str::from_utf8(start) {
        Ok(text) if !text.contains(char::is_control) => format!("{text:?}{ellipsis}"),
        _ => format!(
            "\"{}\"{ellipsis}",
            start.escape_ascii().to_string().replace("\\\"", "\"").replace("\\'", "'")
        ),
    }
}
