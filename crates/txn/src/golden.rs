//! Reads the files in `golden/`: encodings that releases have stored and that must always remain readable.

use bytes::Bytes;

/// Decodes each line of hexadecimal digits. Ignores spaces, empty lines and comments.
pub fn lines(file: &str) -> Vec<Bytes> {
    let byte = |digits: &[u8]| u8::from_str_radix(str::from_utf8(digits).expect("ASCII"), 16).expect("hexadecimal");
    let lines = file.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let bytes = |line: &str| line.replace(' ', "").as_bytes().chunks(2).map(byte).collect();
    lines.map(bytes).collect()
}
