//! Turns a line of shown output into a pattern for `grep -E`.

const SPACE: &str = "[[:space:]]";
const NUMBER: &str = "[[:alnum:].]*[0-9][[:alnum:].]*";
const UNITS: [&str; 2] = ["B|KiB|MiB|GiB|TiB", "ns|us|µs|ms|s|min|h"];

/// Returns a pattern for a whole line. Any padding matches, and `...` matches any text. If the line `varies`, a word with a digit
/// matches any such word, and a unit matches the other units of its kind.
pub fn of(line: &str, varies: bool) -> String {
    let part = |text: &str| {
        let words: Vec<String> = text
            .split_whitespace()
            .map(|word| if varies { varying(word) } else { escape(word) })
            .collect();
        words.join(&format!("{SPACE}+"))
    };
    let parts: Vec<String> = line.split("...").map(part).collect();
    format!("^{SPACE}*{}{SPACE}*$", parts.join(".*"))
}

fn varying(word: &str) -> String {
    let is_punctuation = |c: char| !c.is_alphanumeric() && c != '.';
    let mut pattern = String::new();
    for piece in word.split_inclusive(is_punctuation) {
        let (token, punctuation) = piece.split_at(piece.trim_end_matches(is_punctuation).trim_end_matches('.').len());
        match UNITS.iter().find(|units| units.split('|').any(|unit| unit == token)) {
            Some(units) => pattern += &format!("({units})"),
            None if token.contains(|c: char| c.is_ascii_digit()) => pattern += NUMBER,
            None => pattern += &escape(token),
        }
        pattern += &escape(punctuation);
    }
    pattern
}

fn escape(text: &str) -> String {
    let escaped = |c| [r"\.[()*+?{|^$".contains(c).then_some('\\'), Some(c)];
    text.chars().flat_map(escaped).flatten().collect()
}
