//! Formats figures for readers: each time has its own unit, and counts have commas.

use crate::compare::results::Figure;
use crate::spread;

/// Returns the header of a column. That of a time has no unit, because its cells have one.
pub fn header(figure: Figure) -> &'static str {
    figure.name().trim_end_matches(" µs").trim_end_matches(" ms")
}

/// Formats a value in the unit of [`Figure::name`], as in `824 µs`, `7.03 ms` or `32,237`.
pub fn cell(figure: Figure, value: f64) -> String {
    match figure {
        Figure::P50 | Figure::P99 | Figure::LatencyMax | Figure::Cpu => time(value),
        Figure::Start => time(value * 1e3),
        _ => with_commas(&spread::number(value)),
    }
}

/// Separates the thousands of a whole number. Returns any other text unchanged.
pub fn with_commas(text: &str) -> String {
    let mut grouped = text.to_owned();
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        for digits in (3..text.len()).step_by(3) {
            grouped.insert(text.len() - digits, ',');
        }
    }
    grouped
}

fn time(micros: f64) -> String {
    // A value that would round to 1,000 takes the next unit.
    let (value, unit) = match micros {
        ..999.5 => (micros, "µs"),
        ..999_500.0 => (micros / 1e3, "ms"),
        _ => (micros / 1e6, "s"),
    };
    format!("{} {unit}", with_commas(&spread::number(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_units_and_counts_have_commas() {
        assert_eq!(
            [Figure::P99, Figure::Start, Figure::Memory].map(header),
            ["p99", "start", "memory MiB"]
        );
        let times = [824.0, 999.7, 7030.0, 19.2e6].map(|micros| cell(Figure::P99, micros));
        assert_eq!(times, ["824 µs", "1.00 ms", "7.03 ms", "19.2 s"]);
        assert_eq!(cell(Figure::Start, 184.0), "184 ms");
        let counts = [47.5, 175.0, 132_237.0, 1_234_567.0].map(|count| cell(Figure::Throughput, count));
        assert_eq!(counts, ["47.5", "175", "132,237", "1,234,567"]);
    }
}
