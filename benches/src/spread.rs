//! Rounds of a measurement: their order, and their median and range.

use std::fmt;

/// The default number of rounds. Single rounds vary twofold on a shared machine.
pub const ROUNDS: usize = 5;

/// The median and the range of a figure over the rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    /// Ignores figures that are not finite, such as the ratio of two zeros. Returns `None` if none is left.
    pub fn of(figures: impl IntoIterator<Item = f64>) -> Option<Spread> {
        let mut sorted: Vec<f64> = figures.into_iter().filter(|figure| figure.is_finite()).collect();
        sorted.sort_by(f64::total_cmp);
        let (min, max) = (*sorted.first()?, *sorted.last()?);
        let median = f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2]);
        Some(Spread { median, min, max })
    }
}

/// `1.25 (1.10–1.31)`
impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [median, min, max] = [self.median, self.min, self.max].map(number);
        if min == max {
            f.write_str(&median)
        } else {
            write!(f, "{median} ({min}–{max})")
        }
    }
}

/// Formats the figures of all rounds as a table cell, which is empty if there are none.
pub fn cell(figures: impl IntoIterator<Item = f64>) -> String {
    Spread::of(figures).map_or_else(String::new, |spread| spread.to_string())
}

/// Formats a figure with two decimal places below 10, one below 100, and none above.
pub fn number(figure: f64) -> String {
    match figure.abs() {
        ..10.0 => format!("{figure:.2}"),
        ..100.0 => format!("{figure:.1}"),
        _ => format!("{figure:.0}"),
    }
}

/// Returns the order of the systems in a round. Each round starts with another system, so that drift favors none.
pub fn order(round: usize, systems: usize) -> impl Iterator<Item = usize> {
    (0..systems).map(move |turn| (round + turn) % systems)
}

/// Parses `--rounds`.
pub fn rounds_parser() -> clap::builder::RangedU64ValueParser<usize> {
    (1..=99).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_show_the_median_and_the_range() {
        assert_eq!(cell([300.0, 1.0, 20.0]), "20.0 (1.00–300)");
        assert_eq!(cell([1.0, 2.0, f64::NAN]), "1.50 (1.00–2.00)");
        assert_eq!(cell([2.0]), "2.00");
        assert_eq!(cell([f64::INFINITY]), "");
    }

    #[test]
    fn each_round_starts_with_another_system() {
        let turns: Vec<_> = (0..3).flat_map(|round| order(round, 3)).collect();
        assert_eq!(turns, [0, 1, 2, 1, 2, 0, 2, 0, 1]);
    }
}
