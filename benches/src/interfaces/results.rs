//! Compares each interface with the faster peer.

use super::Setup;
use super::rows::Row;
use super::runner::Interface;
use super::servers::System;
use crate::report::{Goal, Table};
use crate::spread::Spread;

/// A client's background requests can fall into a measurement.
const ROUND_TRIPS_SLACK: f64 = 0.4;

/// The means of one job, per call. With several callers, the time is that between two completions.
#[derive(Clone, Copy)]
pub struct Sample {
    pub micros: f64,
    pub client_micros: f64,
    pub server_micros: f64,
    pub round_trips: Option<f64>,
    pub bytes: Option<f64>,
}

pub struct Cell {
    setup: Setup,
    row: &'static Row,
    interface: String,
    is_peer: bool,
    is_command: bool,
    median: Sample,
}

/// A cell of Ferrite, and that of the faster peer.
struct Compared<'a> {
    own: &'a Cell,
    peer: Option<&'a Cell>,
}

impl Sample {
    fn cpu_micros(&self) -> f64 {
        self.client_micros + self.server_micros
    }
}

impl Cell {
    pub fn new(setup: Setup, row: &'static Row, interface: &Interface, samples: &[Sample]) -> Cell {
        let median = |figure: fn(&Sample) -> Option<f64>| {
            Spread::of(Vec::from_iter(samples.iter().filter_map(figure))).map(|spread| spread.median)
        };
        let median = Sample {
            micros: median(|sample| Some(sample.micros)).unwrap_or(f64::NAN),
            client_micros: median(|sample| Some(sample.client_micros)).unwrap_or(f64::NAN),
            server_micros: median(|sample| Some(sample.server_micros)).unwrap_or(f64::NAN),
            round_trips: median(|sample| sample.round_trips),
            bytes: median(|sample| sample.bytes),
        };
        Cell {
            setup,
            row,
            interface: interface.name.clone(),
            is_peer: interface.system != System::Ferrite,
            is_command: interface.is_command,
            median,
        }
    }

    pub fn line(&self) -> String {
        let Sample {
            micros,
            client_micros,
            server_micros,
            ..
        } = self.median;
        let (setup, row, interface) = (self.setup.name(), self.row.name, &self.interface);
        format!("{setup}; {row}; {interface}: {micros:.1} µs, CPU {client_micros:.1} + {server_micros:.1} µs")
    }
}

impl Setup {
    fn name(self) -> String {
        let delay = self.link.map(|delay| format!(", {delay:?} away")).unwrap_or_default();
        format!("{} node{}{delay}", self.nodes, if self.nodes == 1 { "" } else { "s" })
    }
}

impl Compared<'_> {
    fn ratios(&self) -> Option<(f64, f64)> {
        let (own, peer) = (self.own.median, self.peer?.median);
        Some((own.micros / peer.micros, own.cpu_micros() / peer.cpu_micros()))
    }
}

/// Returns the list of all cells, worst ratio first, and then a matrix for each setup.
pub fn markdown(cells: &[Cell]) -> String {
    let mut compared = Vec::from_iter(cells.iter().filter(|cell| !cell.is_peer).map(|own| {
        let is_alike = |peer: &&Cell| (peer.setup, peer.row.name, peer.is_command) == (own.setup, own.row.name, own.is_command);
        let peers = cells.iter().filter(|cell| cell.is_peer).filter(is_alike);
        Compared {
            own,
            peer: peers.min_by(|a, b| a.median.micros.total_cmp(&b.median.micros)),
        }
    }));
    let by_setup = compared.chunk_by(|a, b| a.own.setup == b.own.setup);
    let matrices = String::from_iter(by_setup.map(|part| format!("\n{}:\n\n{}", part[0].own.setup.name(), matrix(part))));
    let worst = |pair: &Compared| pair.ratios().map_or(0.0, |(time, _)| time);
    compared.sort_by(|a, b| worst(b).total_cmp(&worst(a)));
    list(&compared, cells) + &matrices
}

fn list(compared: &[Compared], cells: &[Cell]) -> String {
    let mut table = Table::new(&[
        "Workload",
        "Interface",
        "Setup",
        "Time ratio",
        "CPU ratio",
        "µs",
        "CPU µs",
        "Round trips",
        "Bytes",
        "Peer",
        "Peer's µs",
    ]);
    let shown = |figure: Option<f64>, decimals: usize| figure.map_or("–".into(), |figure| format!("{figure:.decimals$}"));
    for pair in compared {
        let own = pair.own;
        // A direct connection has no counts.
        let is_counted = |cell: &&Cell| {
            cell.setup.link.is_some()
                && (cell.setup.nodes, cell.row.name, &cell.interface) == (own.setup.nodes, own.row.name, &own.interface)
        };
        let counted = cells.iter().find(is_counted).unwrap_or(own).median;
        table.row(vec![
            own.row.name.into(),
            own.interface.clone(),
            own.setup.name(),
            shown(pair.ratios().map(|(time, _)| time), 2),
            shown(pair.ratios().map(|(_, cpu)| cpu), 2),
            shown(Some(own.median.micros), 0),
            shown(Some(own.median.cpu_micros()), 0),
            shown(counted.round_trips, 1),
            shown(counted.bytes, 0),
            pair.peer.map_or("–".into(), |peer| peer.interface.clone()),
            shown(pair.peer.map(|peer| peer.median.micros), 0),
        ]);
    }
    table.markdown()
}

/// Each cell has the ratios of time and of CPU, or without a peer, the time. A loss of time is bold.
fn matrix(compared: &[Compared]) -> String {
    let mut columns = vec!["Workload", "Peer's µs"];
    for pair in compared {
        if !columns.contains(&pair.own.interface.as_str()) {
            columns.push(&pair.own.interface);
        }
    }
    let mut table = Table::new(&columns);
    for row in compared.chunk_by(|a, b| a.own.row.name == b.own.row.name) {
        let cell = |interface: &&str| match row.iter().find(|pair| pair.own.interface == *interface) {
            None => "–".to_owned(),
            Some(pair) => match pair.ratios() {
                Some((time, cpu)) if time > 1.05 => format!("**{time:.1}** / {cpu:.1}"),
                Some((time, cpu)) => format!("{time:.1} / {cpu:.1}"),
                None => format!("{:.0} µs", pair.own.median.micros),
            },
        };
        let peer = row[0].peer.map_or("–".into(), |peer| format!("{:.0}", peer.median.micros));
        table.row(
            [row[0].own.row.name.to_owned(), peer]
                .into_iter()
                .chain(columns[2..].iter().map(cell))
                .collect(),
        );
    }
    table.markdown()
}

/// Returns the round trips of each row that has a limit, for its worst interface. On several nodes, a row's keys can span regions.
pub fn goals(cells: &[Cell]) -> Vec<Goal> {
    let counted = cells
        .iter()
        .filter(|cell| !cell.is_peer && !cell.is_command && cell.setup.nodes == 1);
    let counted = Vec::from_iter(counted.filter_map(|cell| Some((cell, cell.median.round_trips?, cell.row.round_trips?))));
    let worst = counted
        .chunk_by(|a, b| a.0.row.name == b.0.row.name)
        .filter_map(|row| row.iter().max_by(|a, b| a.1.total_cmp(&b.1)));
    Vec::from_iter(worst.map(|&(cell, round_trips, most)| {
        let name = format!("round trips of `{}` ({})", cell.row.name, cell.interface);
        Goal::at_most(name, round_trips, f64::from(most) + ROUND_TRIPS_SLACK)
    }))
}
