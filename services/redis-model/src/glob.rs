//! The glob patterns of `KEYS`, `SCAN` and `PSUBSCRIBE`.

/// Matches `text` against a glob with `*`, `?`, `[a-z]`, `[^a]` and `\` escapes.
pub fn glob_matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut at, mut here) = (0, 0);
    // The pattern position after the last `*`, and the text position up to which that `*` matched in the last attempt.
    let mut star: Option<(usize, usize)> = None;
    loop {
        if pattern.get(at) == Some(&b'*') {
            at += 1;
            star = Some((at, here));
            continue;
        }
        let fits = match (pattern.get(at..), text.get(here)) {
            (None | Some([]), None) => return true,
            (Some(pattern), Some(byte)) => match_element(pattern, *byte),
            _ => None,
        };
        if let Some(taken) = fits {
            (at, here) = (at + taken, here + 1);
            continue;
        }
        match star {
            Some((after, tried)) if tried < text.len() => {
                (at, here) = (after, tried + 1);
                star = Some((after, tried + 1));
            }
            _ => return false,
        }
    }
}

/// Returns the bytes with which every match of `pattern` starts.
pub(crate) fn literal_prefix(mut pattern: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    loop {
        match pattern {
            [] | [b'*' | b'?' | b'[', ..] => return prefix,
            [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
                prefix.push(*literal);
                pattern = rest;
            }
        }
    }
}

/// Matches `byte` against the first element of `pattern`. Returns the length of that element if it matches.
fn match_element(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [] => None,
        [b'?', ..] => Some(1),
        [b'[', rest @ ..] => match_class(rest, byte).map(|taken| taken + 1),
        [b'\\', literal, ..] => (*literal == byte).then_some(2),
        [literal, ..] => (*literal == byte).then_some(1),
    }
}

/// Like [`match_element`], for the pattern after a `[`. An unclosed class extends to the end of the pattern.
fn match_class(pattern: &[u8], byte: u8) -> Option<usize> {
    let is_negated = pattern.first() == Some(&b'^');
    let mut at = usize::from(is_negated);
    let mut is_in = false;
    loop {
        match pattern.get(at..).unwrap_or_default() {
            [] => break,
            [b']', ..] => {
                at += 1;
                break;
            }
            [b'\\', literal, ..] => {
                is_in |= *literal == byte;
                at += 2;
            }
            [low, b'-', high, ..] => {
                let (low, high) = (low.min(high), low.max(high));
                is_in |= (*low..=*high).contains(&byte);
                at += 3;
            }
            [literal, ..] => {
                is_in |= *literal == byte;
                at += 1;
            }
        }
    }
    (is_in != is_negated).then_some(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_match_as_in_redis() {
        for (pattern, yes, no) in [
            ("*", "", ""),
            ("a*c", "abbc", "abbd"),
            ("a*b*c", "axbybc", "axcyb"),
            ("h?llo", "hello", "hllo"),
            ("h[ae]llo", "hallo", "hillo"),
            ("h[^e]llo", "hallo", "hello"),
            ("h[a-c]llo", "hbllo", "hdllo"),
            ("a\\*c", "a*c", "abc"),
            ("[\\]]", "]", "x"),
            ("x[ab", "xa", "xc"),
            ("user:*:name", "user:7:name", "user:7:mail"),
        ] {
            assert!(glob_matches(pattern.as_bytes(), yes.as_bytes()), "{pattern} {yes}");
            assert!(
                no.is_empty() || !glob_matches(pattern.as_bytes(), no.as_bytes()),
                "{pattern} {no}"
            );
        }
        // This would not finish if every `*` backtracked over every length.
        assert!(!glob_matches(&[&b"a*".repeat(50)[..], b"b"].concat(), &[b'a'; 5000]));
    }

    #[test]
    fn the_prefix_ends_at_the_first_wildcard() {
        for (pattern, prefix) in [("user:*", "user:"), ("a\\*b?", "a*b"), ("[ab]c", ""), ("plain", "plain")] {
            assert_eq!(literal_prefix(pattern.as_bytes()), prefix.as_bytes());
        }
    }
}
