//! The state of a store's regions, as a file that can be copied to other machines.

use std::io::Write;
use std::path::Path;

use anyhow::{Context, bail};
use base::{PeerId, RegionId, StoreId};
use proto::metapb::{Peer, PeerRole, Region, RegionEpoch};
use raftstore::log::LogPosition;
use raftstore::log::lineage::{Lineage, TermStart};
use raftstore::offline::{Facts, LogFacts, State};
use raftstore::region::merge::Merging;
use serde::{Deserialize, Serialize};

use super::Disk;
use super::rollback::Rollback;
use crate::pipe::{IfClosed, Pipe};
use crate::text::Form;

/// The version of the file format. Other versions are rejected.
const FORMAT: u32 = 1;
/// Larger files are rejected. A region takes up to 4 KiB.
const BYTES_MAX: u64 = 1 << 30;

/// The content of the file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Report {
    format: u32,
    pub cluster: u64,
    pub store: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<Rollback>,
    /// Tombstones and peers without data are left out.
    regions: Vec<RegionReport>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct RegionReport {
    region: Range,
    /// The region after all membership changes that are known to be committed.
    known: Range,
    /// The ID of this store's peer.
    peer: u64,
    state: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target: Option<Range>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    merge_at: Option<(u64, u64)>,
    since: (u64, u64),
    /// Index and term, like the other log positions.
    applied: (u64, u64),
    truncated: (u64, u64),
    last: (u64, u64),
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    later_terms: Vec<(u64, u64)>,
    term: u64,
    vote: u64,
    commit: u64,
    /// The term, index, previous term and run of each.
    term_starts: Vec<[u64; 4]>,
    contradicted_in: u64,
    is_stopped: bool,
    idle_entries: u64,
}

/// A region, with hexadecimal keys.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct Range {
    id: u64,
    start: String,
    end: String,
    /// The membership version and the range version.
    epoch: (u64, u64),
    /// The ID, store ID and role number of each peer.
    peers: Vec<(u64, u64, i32)>,
}

fn pair(position: LogPosition) -> (u64, u64) {
    (position.index, position.term)
}

fn position((index, term): (u64, u64)) -> LogPosition {
    LogPosition { index, term }
}

fn epoch_pair(epoch: RegionEpoch) -> (u64, u64) {
    (epoch.conf_ver, epoch.version)
}

fn epoch((conf_ver, version): (u64, u64)) -> RegionEpoch {
    RegionEpoch { conf_ver, version }
}

impl Range {
    fn of(region: &Region) -> Range {
        Range {
            id: region.id,
            start: Form::Hex.print(&region.start_key),
            end: Form::Hex.print(&region.end_key),
            epoch: epoch_pair(region.region_epoch.unwrap_or_default()),
            peers: region.peers.iter().map(|peer| (peer.id, peer.store_id, peer.role)).collect(),
        }
    }

    fn region(&self) -> anyhow::Result<Region> {
        let peer = |&(id, store_id, role): &(u64, u64, i32)| {
            let role = PeerRole::try_from(role).context("unknown peer role")?;
            Ok(Peer {
                id,
                store_id,
                role: role as i32,
                ..Peer::default()
            })
        };
        Ok(Region {
            id: self.id,
            start_key: Form::Hex.parse(&self.start)?,
            end_key: Form::Hex.parse(&self.end)?,
            region_epoch: Some(epoch(self.epoch)),
            peers: self.peers.iter().map(peer).collect::<anyhow::Result<_>>()?,
            ..Region::default()
        })
    }
}

impl RegionReport {
    fn of(facts: &Facts) -> RegionReport {
        let start = |start: &TermStart| [start.term, start.index, start.previous_term, start.leader_run];
        RegionReport {
            region: Range::of(&facts.region),
            known: Range::of(&facts.known),
            peer: facts.peer.0,
            state: facts.state.name().to_owned(),
            target: facts.merging.as_ref().map(|merging| Range::of(&merging.target)),
            merge_at: facts.merging.as_ref().map(|merging| pair(merging.at)),
            since: epoch_pair(facts.since),
            applied: pair(facts.applied),
            truncated: pair(facts.log.truncated),
            last: pair(facts.log.last),
            later_terms: facts.later_terms.iter().copied().map(pair).collect(),
            term: facts.log.term,
            vote: facts.log.vote,
            commit: facts.log.commit,
            term_starts: facts.lineage.starts.iter().map(start).collect(),
            contradicted_in: facts.lineage.contradicted_in,
            is_stopped: facts.lineage.is_stopped,
            idle_entries: facts.idle_entries,
        }
    }

    fn facts(&self, store: StoreId) -> anyhow::Result<Facts> {
        let states = [State::Normal, State::Merging, State::Applying];
        let state = states.into_iter().find(|state| state.name() == self.state);
        let merging = match (&self.target, self.merge_at) {
            (Some(target), Some(at)) => Some(Merging {
                target: target.region()?,
                at: position(at),
            }),
            _ => None,
        };
        let start = |&[term, index, previous_term, leader_run]: &[u64; 4]| TermStart {
            term,
            index,
            previous_term,
            leader_run,
        };
        Ok(Facts {
            store,
            region: self.region.region()?,
            known: self.known.region()?,
            peer: PeerId(self.peer),
            state: state.with_context(|| format!("unknown state {}", self.state))?,
            merging,
            merged_into: RegionId(0),
            since: epoch(self.since),
            applied: position(self.applied),
            log: LogFacts {
                term: self.term,
                vote: self.vote,
                commit: self.commit,
                truncated: position(self.truncated),
                last: position(self.last),
            },
            later_terms: self.later_terms.iter().copied().map(position).collect(),
            lineage: Lineage {
                starts: self.term_starts.iter().map(start).collect(),
                contradicted_in: self.contradicted_in,
                is_stopped: self.is_stopped,
            },
            idle_entries: self.idle_entries,
        })
    }
}

/// Keeps only the facts that a report contains.
pub fn reported(facts: Vec<Facts>) -> Vec<Facts> {
    facts.into_iter().filter(|facts| facts.state.holds_range()).collect()
}

impl Report {
    pub fn of(disk: &Disk) -> anyhow::Result<Report> {
        Ok(Report {
            format: FORMAT,
            cluster: disk.cluster.0,
            store: disk.id.0,
            rollback: Rollback::read(disk)?,
            regions: reported(disk.facts()?).iter().map(RegionReport::of).collect(),
        })
    }

    pub fn read(path: &Path) -> anyhow::Result<Report> {
        let read = || {
            let bytes = std::fs::metadata(path)?.len();
            if bytes > BYTES_MAX {
                bail!("a report of {bytes} bytes is too large");
            }
            let report: Report = serde_json::from_slice(&std::fs::read(path)?)?;
            if report.format != FORMAT {
                bail!("it has format {}, this version reads {FORMAT}", report.format);
            }
            Ok(report)
        };
        read().with_context(|| format!("read report {}", path.display()))
    }

    pub fn facts(&self) -> anyhow::Result<Vec<Facts>> {
        let of = |one: &RegionReport| {
            one.facts(StoreId(self.store))
                .with_context(|| format!("report of store {}, region {}", self.store, one.region.id))
        };
        self.regions.iter().map(of).collect()
    }
}

/// Prints the report. It is read by programs, so the output flags do not apply.
pub fn print(disk: &Disk) -> anyhow::Result<bool> {
    let report = Report::of(disk)?;
    let mut out = Pipe(std::io::stdout(), IfClosed::Continue);
    writeln!(out, "{}", serde_json::to_string_pretty(&report)?)?;
    eprintln!("store {}: {} regions", report.store, report.regions.len());
    Ok(true)
}
