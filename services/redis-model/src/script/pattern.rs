//! Lua's patterns. Lua's own matcher cannot be interrupted, and its backtracking can take years, so this one replaces it.

use super::guard::Guard;

const CAPTURES_MAX: usize = 32;
/// The depth of recursion, which grows with the length of the pattern and not with that of the subject.
const DEPTH_MAX: usize = 1000;

/// Why matching failed, as opposed to finding no match.
pub enum Error {
    Pattern(&'static str),
    Stopped(mlua::Error),
}

type Result<T> = std::result::Result<T, Error>;

/// What a pair of parentheses has captured. Offsets start at 0.
#[derive(Clone, Copy)]
pub enum Capture {
    Text {
        start: usize,
        end: usize,
    },
    /// The capture of `()`.
    Position(usize),
    Unfinished {
        start: usize,
    },
}

pub struct Matcher<'a> {
    subject: &'a [u8],
    /// The pattern without its anchor.
    pattern: &'a [u8],
    guard: &'a Guard,
    /// The captures of the last match.
    pub captures: Vec<Capture>,
}

impl<'a> Matcher<'a> {
    pub fn new(subject: &'a [u8], pattern: &'a [u8], guard: &'a Guard) -> Matcher<'a> {
        Matcher {
            subject,
            pattern,
            guard,
            captures: Vec::new(),
        }
    }

    /// Returns the end of the match that starts at `start`.
    pub fn match_at(&mut self, start: usize) -> Result<Option<usize>> {
        self.captures.clear();
        self.match_rest(start, self.pattern, DEPTH_MAX)
    }

    /// Matches `pattern`, which is the rest of the whole pattern, at `at`.
    fn match_rest(&mut self, mut at: usize, mut pattern: &'a [u8], depth: usize) -> Result<Option<usize>> {
        let depth = depth.checked_sub(1).ok_or(Error::Pattern("pattern too complex"))?;
        loop {
            self.spend(8)?;
            let step = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.subject.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.open(Capture::Position(at), at, rest, depth),
                [b'(', rest @ ..] => return self.open(Capture::Unfinished { start: at }, at, rest, depth),
                [b')', rest @ ..] => return self.close(at, rest, depth),
                [b'%', b'b', open, close, rest @ ..] => self.balanced(at, *open, *close)?.map(|end| (end, rest)),
                [b'%', b'b', ..] => return Err(Error::Pattern("unbalanced pattern")),
                [b'%', b'f', rest @ ..] => self.frontier(at, rest)?.map(|rest| (at, rest)),
                [b'%', digit @ b'0'..=b'9', rest @ ..] => self.back_reference(at, *digit)?.map(|end| (end, rest)),
                _ => {
                    let (class, rest) = split_class(pattern)?;
                    match rest {
                        [b'*', rest @ ..] => return self.longest(at, 0, class, rest, depth),
                        [b'+', rest @ ..] => return self.longest(at, 1, class, rest, depth),
                        [b'-', rest @ ..] => return self.shortest(at, class, rest, depth),
                        [b'?', rest @ ..] => {
                            if self.is_in(at, class)?
                                && let Some(end) = self.match_rest(at + 1, rest, depth)?
                            {
                                return Ok(Some(end));
                            }
                            Some((at, rest))
                        }
                        _ => self.is_in(at, class)?.then_some((at + 1, rest)),
                    }
                }
            };
            let Some(next) = step else { return Ok(None) };
            (at, pattern) = next;
        }
    }

    fn spend(&self, work: usize) -> Result<()> {
        self.guard.spend(work).map_err(Error::Stopped)
    }

    /// Returns true if the subject has a byte of `class` at `at`.
    fn is_in(&self, at: usize, class: &[u8]) -> Result<bool> {
        self.spend(class.len())?;
        Ok(self.subject.get(at).is_some_and(|byte| class_contains(class, *byte)))
    }

    fn longest(&mut self, at: usize, count_min: usize, class: &[u8], rest: &'a [u8], depth: usize) -> Result<Option<usize>> {
        let mut end = at;
        while self.is_in(end, class)? {
            end += 1;
        }
        for next in (at + count_min..=end).rev() {
            if let Some(end) = self.match_rest(next, rest, depth)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn shortest(&mut self, mut at: usize, class: &[u8], rest: &'a [u8], depth: usize) -> Result<Option<usize>> {
        loop {
            let end = self.match_rest(at, rest, depth)?;
            if end.is_some() || !self.is_in(at, class)? {
                return Ok(end);
            }
            at += 1;
        }
    }

    fn open(&mut self, capture: Capture, at: usize, rest: &'a [u8], depth: usize) -> Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return Err(Error::Pattern("too many captures"));
        }
        self.captures.push(capture);
        let end = self.match_rest(at, rest, depth)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    fn close(&mut self, at: usize, rest: &'a [u8], depth: usize) -> Result<Option<usize>> {
        let mut captures = self.captures.iter().enumerate().rev();
        let innermost = captures.find_map(|(index, capture)| match capture {
            Capture::Unfinished { start } => Some((index, *start)),
            _ => None,
        });
        let (index, start) = innermost.ok_or(Error::Pattern("invalid pattern capture"))?;
        self.captures[index] = Capture::Text { start, end: at };
        let end = self.match_rest(at, rest, depth)?;
        if end.is_none() {
            self.captures[index] = Capture::Unfinished { start };
        }
        Ok(end)
    }

    /// Matches `%b`.
    fn balanced(&self, at: usize, open: u8, close: u8) -> Result<Option<usize>> {
        if self.subject.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut nesting = 1usize;
        for (index, byte) in self.subject.iter().enumerate().skip(at + 1) {
            self.spend(1)?;
            if *byte == close {
                nesting -= 1;
                if nesting == 0 {
                    return Ok(Some(index + 1));
                }
            } else if *byte == open {
                nesting += 1;
            }
        }
        Ok(None)
    }

    /// Matches `%f`, and returns the pattern after its set. Both ends of the subject count as a zero byte.
    fn frontier(&self, at: usize, pattern: &'a [u8]) -> Result<Option<&'a [u8]>> {
        if !pattern.starts_with(b"[") {
            return Err(Error::Pattern("missing '[' after '%f' in pattern"));
        }
        let (class, rest) = split_class(pattern)?;
        self.spend(class.len())?;
        let contains = |at: usize| class_contains(class, self.subject.get(at).copied().unwrap_or(0));
        Ok((!contains(at.wrapping_sub(1)) && contains(at)).then_some(rest))
    }

    fn back_reference(&self, at: usize, digit: u8) -> Result<Option<usize>> {
        match self.captures.get(usize::from(digit).wrapping_sub(usize::from(b'1'))) {
            Some(Capture::Text { start, end }) => {
                self.spend(end - start)?;
                let text = &self.subject[*start..*end];
                Ok(self.subject[at..].starts_with(text).then_some(at + text.len()))
            }
            Some(Capture::Position(_)) => Ok(None),
            Some(Capture::Unfinished { .. }) | None => Err(Error::Pattern("invalid capture index")),
        }
    }
}

/// Splits a pattern after its first character class: a byte, an escape or a set.
fn split_class(pattern: &[u8]) -> Result<(&[u8], &[u8])> {
    let len = match pattern {
        [b'%'] => return Err(Error::Pattern("malformed pattern (ends with '%')")),
        [b'%', ..] => 2,
        [b'[', rest @ ..] => {
            // The first member of a set may be `]`.
            let mut at = if rest.starts_with(b"^") { 2 } else { 1 };
            loop {
                let member = pattern.get(at).ok_or(Error::Pattern("malformed pattern (missing ']')"))?;
                at += if *member == b'%' { 2 } else { 1 };
                if pattern.get(at) == Some(&b']') {
                    break at + 1;
                }
            }
        }
        _ => 1,
    };
    Ok(pattern.split_at(len))
}

fn class_contains(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => escape_contains(*letter, byte),
        [b'[', b'^', members @ .., b']'] => !set_contains(members, byte),
        [b'[', members @ .., b']'] => set_contains(members, byte),
        _ => class == [byte],
    }
}

fn set_contains(mut members: &[u8], byte: u8) -> bool {
    loop {
        let is_member;
        (is_member, members) = match members {
            [] => return false,
            [b'%', letter, rest @ ..] => (escape_contains(*letter, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if is_member {
            return true;
        }
    }
}

/// Matches `%letter`. An upper-case letter negates its class, and any other byte stands for itself.
fn escape_contains(letter: u8, byte: u8) -> bool {
    let is_member = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    is_member == letter.is_ascii_lowercase()
}
