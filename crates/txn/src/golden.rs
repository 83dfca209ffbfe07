//! Reads the files in `golden/`: encodings that releases have stored and that must always remain readable.

use bytes::Bytes;

/// Decodes each line of hexadecimal digits. Ignores spaces, empty lines and comments.
pub fn lines(file: &str) -> Vec<Bytes> {
    let lines = file.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let bytes = |line: &str| hex::decode(line.replace(' ', "")).expect("hexadecimal").into();
    lines.map(bytes).collect()
}
