//! Formats keys and sizes for messages.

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

/// Formats a size, such as `1.5GiB`.
pub fn size(bytes: u64) -> String {
    match bytes.max(1).ilog(1024) {
        0 => format!("{bytes}B"),
        power => {
            let unit = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power as usize - 1];
            format!("{:.1}{unit}", bytes as f64 / 1024u64.pow(power) as f64)
        }
    }
}
