//! Reads the files of `golden/`: bytes that were once on disk, and must be understood for ever.

use bytes::Bytes;

/// The bytes of each line that is neither empty nor a comment. They stand in hexadecimal; spaces mean nothing.
pub fn lines(file: &str) -> Vec<Bytes> {
    let byte = |digits: &[u8]| u8::from_str_radix(str::from_utf8(digits).expect("ASCII"), 16).expect("hexadecimal");
    let lines = file.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let bytes = |line: &str| line.replace(' ', "").as_bytes().chunks(2).map(byte).collect();
    lines.map(bytes).collect()
}
