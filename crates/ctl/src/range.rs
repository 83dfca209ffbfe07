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

// For the commands in which a forgotten bound must not mean all keys.
#[derive(Debug, clap::Args)]
#[command(mut_arg("start", |arg| require(arg, "First key; '' for unbounded")))]
#[command(mut_arg("end", |arg| require(arg, "Exclusive end key; '' for unbounded")))]
pub struct RequiredRangeArgs {
    #[command(flatten)]
    range: RangeFlags,
}

impl RangeFlags {
    pub fn range(&self, form: Form) -> anyhow::Result<KeyRange> {
        ordered(match &self.prefix {
            Some(prefix) => form.parse_prefix(prefix)?,
            None => KeyRange {
                start: form.parse_key(self.start.as_deref().unwrap_or_default())?,
                end: form.parse_key(self.end.as_deref().unwrap_or_default())?,
            },
        })
    }
}

impl RequiredRangeArgs {
    pub fn range(&self, form: Form) -> anyhow::Result<KeyRange> {
        self.range.range(form)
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

/// Requires a bound, unless a prefix gives it.
fn require(bound: clap::Arg, help: &'static str) -> clap::Arg {
    bound.required_unless_present("prefix").help(help)
}
