//! Draws the ratios of a comparison as an SVG, with a panel for each figure and a line for each workload.
//!
//! The scale is logarithmic, so that a half and a double are equally far from 1.

use super::FIGURES;
use crate::compare::results::{Figure, Results};
use crate::spread::{self, Spread};

const WIDTH: f64 = 960.0;
const LABELS_WIDTH: f64 = 250.0;
/// Space for the median, to the right of each scale.
const MEDIAN_WIDTH: f64 = 60.0;
const LINE_HEIGHT: f64 = 19.0;
const TOP: f64 = 62.0;
/// The scale ends at this ratio and its inverse. Marks beyond that are drawn at the end.
const RATIO_MAX: f64 = 4.0;
const BETTER: &str = "#0969da";
const WORSE: &str = "#bc4c00";
const UNDECIDED: &str = "#6e7781";

/// The horizontal extent of one figure's scale.
struct Panel {
    figure: Figure,
    left: f64,
    width: f64,
}

pub fn draw(results: &Results) -> String {
    let is_measured = |figure: &Figure| results.rows.iter().any(|row| row.ratio(1, *figure).is_some());
    let figures: Vec<_> = FIGURES.into_iter().filter(is_measured).collect();
    let pitch = (WIDTH - LABELS_WIDTH) / figures.len() as f64;
    let panel = |(index, figure): (usize, Figure)| Panel {
        figure,
        left: LABELS_WIDTH + index as f64 * pitch,
        width: pitch - MEDIAN_WIDTH,
    };
    let panels: Vec<_> = figures.into_iter().enumerate().map(panel).collect();

    let (mut grid, mut marks, mut y) = (Vec::new(), Vec::new(), TOP);
    for rows in results.rows.chunk_by(|a, b| a.group == b.group) {
        marks.push(text(12.0, y, r#"font-weight="bold""#, &rows[0].group));
        let top = y + LINE_HEIGHT / 2.0;
        for row in rows {
            y += LINE_HEIGHT;
            marks.push(text(24.0, y, "", &row.name));
            marks.extend(
                panels
                    .iter()
                    .filter_map(|panel| Some(panel.mark(row.ratio(1, panel.figure)?, y))),
            );
        }
        grid.extend(panels.iter().map(|panel| panel.grid(top, y + LINE_HEIGHT / 2.0)));
        y += LINE_HEIGHT * 1.3;
    }
    let legend =
        "Dots are medians, and lines span the rounds. Blue is better in every round, and orange is worse in every round.";
    marks.push(text(12.0, y + 4.0, &format!(r#"fill="{UNDECIDED}""#), legend));
    let height = (y + LINE_HEIGHT).ceil();
    let head = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" font-size="12">"#
    );
    // The background keeps the text readable on a dark page.
    let background = r#"<rect width="100%" height="100%" fill="white"/>"#.to_owned();
    let titles = panels.iter().map(Panel::title).collect();
    [vec![head, background], titles, grid, marks, vec!["</svg>\n".to_owned()]]
        .concat()
        .join("\n")
}

impl Panel {
    const TICKS: [f64; 5] = [1.0 / RATIO_MAX, 0.5, 1.0, 2.0, RATIO_MAX];

    fn x(&self, ratio: f64) -> f64 {
        self.left + self.width * (1.0 + ratio.log(RATIO_MAX).clamp(-1.0, 1.0)) / 2.0
    }

    fn title(&self) -> String {
        let title = match self.figure {
            Figure::Throughput => "Throughput (higher is better)",
            Figure::P99 => "p99 latency (lower is better)",
            _ => "Server CPU (lower is better)",
        };
        let ticks = Self::TICKS.map(|tick| text(self.x(tick), 40.0, r#"text-anchor="middle""#, &format!("{tick}×")));
        text(self.x(1.0), 18.0, r#"text-anchor="middle" font-weight="bold""#, title) + &ticks.concat()
    }

    fn grid(&self, top: f64, bottom: f64) -> String {
        let line = |tick: f64| {
            let color = if tick == 1.0 { UNDECIDED } else { "#e1e4e8" };
            format!(r#"<path d="M{:.1} {top:.1}V{bottom:.1}" stroke="{color}"/>"#, self.x(tick))
        };
        Self::TICKS.map(line).concat()
    }

    fn mark(&self, ratio: Spread, y: f64) -> String {
        let color = match (self.figure == Figure::Throughput, ratio.min > 1.0, ratio.max < 1.0) {
            (_, false, false) => UNDECIDED,
            (true, true, _) | (false, _, true) => BETTER,
            _ => WORSE,
        };
        let [min, median, max] = [ratio.min, ratio.median, ratio.max].map(|ratio| self.x(ratio));
        let range = format!(r#"<path d="M{min:.1} {y:.1}H{max:.1}" stroke="{color}" stroke-width="2"/>"#);
        let dot = format!(r#"<circle cx="{median:.1}" cy="{y:.1}" r="4" fill="{color}"/>"#);
        let attributes = format!(r#"fill="{color}""#);
        range + &dot + &text(self.left + self.width + 9.0, y, &attributes, &spread::number(ratio.median))
    }
}

/// Centers the text vertically on `y`.
fn text(x: f64, y: f64, attributes: &str, text: &str) -> String {
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;");
    format!(r#"<text x="{x:.1}" y="{:.1}" {attributes}>{escaped}</text>"#, y + 4.0)
}
