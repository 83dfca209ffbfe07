//! The flags that select a range of keys.
//!
//! The structs have no doc comments, because clap would use them to describe the commands that include them.

use anyhow::ensure;
use client::KeyRange;

use super::text::Form;

#[derive(Debug, clap::Args)]
pub struct RangeFlags {
    /// First key [default: unbounded].
    #[arg(long, value_name = "KEY")]
    pub start: Option<String>,
    /// Exclusive end key [default: unbounded].
    #[arg(long, value_name = "KEY")]
    pub end: Option<String>,
    /// Only keys with this prefix.
    #[arg(long, conflicts_with_all = ["start", "end"])]
    pub prefix: Option<String>,
}

// For the commands that also accept the released spelling `START END`.
#[derive(Debug, clap::Args)]
pub struct RangeArgs {
    #[command(flatten)]
    flags: RangeFlags,
    #[arg(hide = true, value_name = "START", conflicts_with_all = ["start", "prefix"])]
    start_word: Option<String>,
    #[arg(hide = true, value_name = "END", conflicts_with_all = ["end", "prefix"])]
    end_word: Option<String>,
}

// For the commands in which a forgotten bound must not mean all keys.
#[derive(Debug, clap::Args)]
#[command(mut_arg("start", |arg| require(arg, "start_word", "First key; '' for unbounded")))]
#[command(mut_arg("end", |arg| require(arg, "end_word", "Exclusive end key; '' for unbounded")))]
pub struct RequiredRangeArgs {
    #[command(flatten)]
    range: RangeArgs,
}

impl RangeFlags {
    pub fn range(&self, form: Form) -> anyhow::Result<KeyRange> {
        key_range(form, self.start.as_deref(), self.end.as_deref(), self.prefix.as_deref())
    }
}

impl RangeArgs {
    pub fn range(&self, form: Form) -> anyhow::Result<KeyRange> {
        let start = self.flags.start.as_deref().or(self.start_word.as_deref());
        let end = self.flags.end.as_deref().or(self.end_word.as_deref());
        key_range(form, start, end, self.flags.prefix.as_deref())
    }
}

impl RequiredRangeArgs {
    pub fn range(&self, form: Form) -> anyhow::Result<KeyRange> {
        ordered(self.range.range(form)?)
    }
}

impl From<RangeFlags> for RequiredRangeArgs {
    fn from(flags: RangeFlags) -> RequiredRangeArgs {
        let range = RangeArgs {
            flags,
            start_word: None,
            end_word: None,
        };
        RequiredRangeArgs { range }
    }
}

/// Rejects a range that is empty because its bounds are swapped or equal.
pub fn ordered(range: KeyRange) -> anyhow::Result<KeyRange> {
    ensure!(
        range.end.is_empty() || range.start < range.end,
        "the end key must be greater than the start key"
    );
    Ok(range)
}

fn key_range(form: Form, start: Option<&str>, end: Option<&str>, prefix: Option<&str>) -> anyhow::Result<KeyRange> {
    Ok(match prefix {
        Some(prefix) => form.parse_prefix(prefix)?,
        None => KeyRange {
            start: form.parse_key(start.unwrap_or_default())?,
            end: form.parse_key(end.unwrap_or_default())?,
        },
    })
}

/// Requires a bound, unless the argument `word` or a prefix gives it.
fn require(bound: clap::Arg, word: &'static str, help: &'static str) -> clap::Arg {
    bound.required_unless_present_any([word, "prefix"]).help(help)
}
