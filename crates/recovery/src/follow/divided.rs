//! Divides a track's feed among a [crew](crate::crew).
//!
//! The recorder stays the only writer of segments. Instead of one batch of its feed, it gets the change files and the events of
//! one round. A round that was given up is repeated under another segment ID, so a paused helper writes only files that no
//! segment lists.

mod part;

use std::collections::BTreeMap;

use backup::directory::Directory;
use backup::log::{self, REQUESTS_AT_ONCE, Track, name, track_name};
use backup::{Error, Location, Result, span};
use base::{MonoTime, Timings, Ts, runtime};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, stream};
use proto::ferrite_backup::{DataFile, LogEvent, LogHeader, LogReport, Span};
use storage::txn::keys::encode_boundary;

use self::part::Part;
use super::{Feeds, Follower, Notice};
use crate::Connections;
use crate::crew::{self, Assignment, Board, Crew, Load, Member, Meter, Round, STALL_TIMEOUT};

/// Followed by the names of a schedule and a track.
const PREFIX: &str = "/ferrite/logs";
/// The work per second for which one process is enough. It takes about a third of a core.
const RATE_PER_PROCESS: f64 = 50_000.0;

/// Lets the log of a schedule use helpers.
pub(crate) struct Division<'a> {
    pub schedule: &'a str,
    pub crew: &'a Crew,
    /// It also slows down the schedule's listings.
    pub quiet: &'a super::Quiet,
}

/// Measures the load of one track, and turns its rounds into parts of segments.
pub(super) struct Coordinator<'a> {
    follower: &'a Follower<'a>,
    track: &'a Track,
    rounds: crew::Coordinator<'a>,
    own: Member<Part<'a>>,
    /// Empty while the track is undivided.
    shares: Vec<Assignment>,
    /// Measures the recorder's own feed while the track is undivided.
    meter: Meter,
    /// The load is known up to this timestamp.
    measured: Ts,
    next_round: MonoTime,
}

impl<'a> Coordinator<'a> {
    pub fn new(follower: &'a Follower<'a>, division: &'a Division<'a>, track: &'a Track, checkpoint: Ts) -> Coordinator<'a> {
        let (feeds, directory) = (follower.feeds, &track.directory);
        Coordinator {
            follower,
            track,
            rounds: crew::Coordinator::new(division.crew, board(follower.cluster, division.schedule, &track.span)),
            own: Member::new(Part { feeds, directory }),
            shares: Vec::new(),
            meter: Meter::default(),
            measured: checkpoint,
            next_round: runtime::now(),
        }
    }

    /// Starts from the ranges of the last round.
    pub async fn inherit(&mut self) -> Result<()> {
        self.rounds.take_over().await
    }

    pub fn on_change(&mut self, change: &client::Change) {
        self.meter.add(&change.key, change.value.len());
    }

    /// Returns true if the track is divided after `checkpoint`.
    pub async fn plan(&mut self, checkpoint: Ts) -> Result<bool> {
        if self.shares.is_empty() && checkpoint > self.measured {
            let load = self.meter.take();
            self.on_loads(vec![load], checkpoint);
        }
        let before = std::mem::replace(&mut self.shares, self.rounds.plan().await?);
        if before.len() != self.shares.len() {
            let (data, processes) = (track_name(&self.track.span), self.shares.len().max(1));
            (self.follower.notify)(Notice::Divided { data, processes });
            self.own.close_feed();
        }
        Ok(!self.shares.is_empty())
    }

    /// Sets the end and the shares of `round`, and runs it. Returns the files in the order of their numbers, and the events of
    /// each key in the order of the feed. Returns `None` if the round was given up, whose segment ID is then unsafe.
    pub async fn run(&mut self, round: &mut Round) -> Result<Option<(Vec<DataFile>, Vec<LogEvent>)>> {
        let (follower, directory) = (self.follower, &self.track.directory);
        let _due_either_way = runtime::timeout(self.next_round.since(runtime::now()), follower.stop.requested()).await;
        let until = self.rounds.goal(Ts(round.after_ts), follower.cluster.timestamp().await?);
        // The next round confirms this one, so two of them take as long as an undivided segment.
        self.next_round = runtime::now() + follower.options.interval / 2;
        (round.until_ts, round.shares) = (until.0, self.shares.clone());
        let round = &*round;
        if Box::pin(self.rounds.run(&mut self.own, (round, Bytes::new()), |_| Ok(())))
            .await?
            .is_none()
        {
            return Ok(None);
        }
        let reads = stream::iter(&round.shares).map(async |share| {
            let name = report_name(round, share.helper_id);
            let read = directory.read_message::<LogReport>(&name).await;
            directory.discard(&name).await;
            (share.helper_id, read)
        });
        let (mut files, mut events, mut loads) = (Vec::new(), Vec::new(), Vec::new());
        for (id, read) in reads.buffered(REQUESTS_AT_ONCE).collect::<Vec<_>>().await {
            match read {
                Ok((report, _)) if report.round.as_ref() == Some(round) => {
                    files.extend(report.changes);
                    events.extend(report.events);
                    loads.push(report.load.unwrap_or_default());
                }
                Err(error) if id == 0 || !error.is_bad_backup() => return Err(error),
                _ => {
                    (follower.notify)(Notice::HelperExcluded(id));
                    self.rounds.exclude(id);
                }
            }
        }
        let Some(files) = in_order(round, files).filter(|_| loads.len() == round.shares.len()) else {
            return Ok(None);
        };
        self.on_loads(loads, until);
        runtime::reach("divided log round");
        Ok(Some((files, events)))
    }

    /// Rates are per second of the feed, so a backlog shows the load that has caused it.
    fn on_loads(&mut self, mut loads: Vec<Load>, until: Ts) {
        let Follower { cluster, options, .. } = *self.follower;
        let covered_ms = until.physical_ms().saturating_sub(self.measured.physical_ms());
        let seconds = (covered_ms as f64 / 1000.0).max(options.interval.as_secs_f64() / 2.0);
        // Tests divide their logs at a fraction of the load.
        let rate = match (runtime::is_simulated(), cluster.timings() == Timings::SHORT) {
            (true, _) => 0.1,
            (false, true) => 100.0,
            (false, false) => RATE_PER_PROCESS,
        };
        let processes = loads.iter().map(|load| load.work as f64).sum::<f64>() / seconds / rate;
        if span::is_encoded(cluster.api, self.track.span.family()) {
            let keys = loads.iter_mut().flat_map(|load| &mut load.keys);
            keys.for_each(|key| *key = encode_boundary(key));
        }
        self.rounds.set_load(loads, processes);
        self.measured = until;
    }
}

/// Takes a share of each track of the log in `to`, as the helper with this `id`.
pub(crate) async fn help(cluster: &Connections, feeds: &Feeds, schedule: &str, to: Location, id: u64) -> Result<()> {
    let log = Directory::open(to)?.join(log::DIRECTORY)?;
    let (header, _) = unless_stalled(&log, log.read_message::<LogHeader>(log::HEADER)).await?;
    let serve = async |track: &Span| {
        let (board, directory) = (board(cluster, schedule, track), &log.join(track_name(track))?);
        Member::new(Part { feeds, directory }).help(&board, id).await
    };
    try_join_all(header.spans.iter().map(|track| Box::pin(serve(track))))
        .await
        .map(drop)
}

/// Deletes the boards of a schedule whose runs have ended.
pub(crate) async fn forget_rounds(cluster: &Connections, schedule: &str) -> Result<()> {
    crew::forget_boards(cluster, format!("{PREFIX}/{schedule}/")).await
}

fn board<'a>(cluster: &'a Connections, schedule: &str, track: &Span) -> Board<'a> {
    Board {
        cluster,
        prefix: format!("{PREFIX}/{schedule}/{}/", track_name(track)),
        span: track.clone(),
        poll_interval: cluster.timings().job_renewal / 4,
    }
}

/// A prune deletes a report that was left behind, because its name starts like that of a change file.
fn report_name(round: &Round, helper_id: u64) -> String {
    let from = name::prefix(Ts(round.segment_from_ts));
    format!("{from}_{}_{}_{helper_id}.report", round.segment_id, round.until_ts)
}

/// Limits a call to `directory`. A helper that hangs in its storage still sends heartbeats, and would keep its keys.
async fn unless_stalled<T>(directory: &Directory, call: impl Future<Output = Result<T>>) -> Result<T> {
    runtime::timeout(STALL_TIMEOUT, call).await.map_err(|_| Error::Storage {
        path: directory.location.to_string(),
        reason: format!("it has not responded for {}", base::TimeSpan(STALL_TIMEOUT)),
        is_denied: false,
    })?
}

/// Sorts the files of a round by their numbers. Returns `None` if one is skipped or repeated, which a segment cannot express.
fn in_order(round: &Round, files: Vec<DataFile>) -> Option<Vec<DataFile>> {
    let numbers = round.first_file..round.first_file + files.len() as u32;
    let mut by_name = BTreeMap::from_iter(files.into_iter().map(|file| (file.name.clone(), file)));
    numbers
        .map(|number| by_name.remove(&name::change_file(Ts(round.segment_from_ts), &round.segment_id, number)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_needs_each_file_number_once() {
        let round = Round {
            first_file: 9,
            ..Round::default()
        };
        let file = |number| DataFile {
            name: name::change_file(Ts(0), "", number),
            ..DataFile::default()
        };
        let sort = |numbers: [u32; 2]| in_order(&round, numbers.map(file).into());
        assert_eq!(sort([10, 9]), Some(vec![file(9), file(10)]));
        assert_eq!([[9, 11], [9, 9], [8, 9]].map(sort), [None, None, None]);
    }
}
