//! [`Coordinator`]: decides how one track is divided, and runs its rounds.

use std::collections::BTreeMap;
use std::time::Duration;

use backup::Result;
use backup::log::{REQUESTS_AT_ONCE, Track, name};
use base::{MonoTime, Timings, Ts, runtime};
use bytes::Bytes;
use futures::{StreamExt, stream};
use proto::ferrite_backup::{DataFile, LogEvent, LogLoad, LogReport, LogRound, LogShare};

use super::balance::{self, Meter};
use super::board::{Board, Posted};
use super::share::Share;
use super::{Division, poll_interval, report_name};
use crate::follow::{Follower, Notice, feeds};

/// The work per second for which one process is enough. It takes about a third of a core.
const RATE_PER_PROCESS: f64 = 50_000.0;
/// Ranges move if one has this multiple of that rate, and of the mean.
const IMBALANCE_MAX: f64 = 1.5;
/// The number of helpers drops, and uneven ranges move, only after this many intervals.
const STEADY_INTERVALS: u32 = 30;
/// A round covers at most this much of a backlog at first, and more while it takes less than this.
const STEP_MIN: Duration = Duration::from_secs(60);

pub(in crate::follow) struct Coordinator<'a> {
    follower: &'a Follower<'a>,
    division: &'a Division<'a>,
    track: &'a Track,
    board: Board<'a>,
    own: Share<'a>,
    /// Measures the recorder's own feed while the track is undivided.
    meter: Meter,
    /// The latest load of each process, its duration, and the timestamp of its end.
    loads: Vec<LogLoad>,
    load_seconds: f64,
    measured: Ts,
    /// The number of helpers to use, and when the load last required it.
    wanted: (usize, MonoTime),
    /// The helpers that were available when `shares` were cut, and when that was.
    planned: (Vec<u64>, MonoTime),
    /// The live helpers whose reports did not arrive, because they write to another directory.
    excluded: Vec<u64>,
    /// Empty while the track is undivided.
    shares: Vec<LogShare>,
    /// The longest time that the next round may cover, so that a backlog is written in steps.
    step: Duration,
    next_round: MonoTime,
}

/// All changes of the track up to `until`.
pub(in crate::follow) struct Recorded {
    pub until: Ts,
    /// In the order of their numbers.
    pub files: Vec<DataFile>,
    /// Those of one key are in the order of the feed.
    pub events: Vec<LogEvent>,
}

impl<'a> Coordinator<'a> {
    pub fn new(follower: &'a Follower<'a>, division: &'a Division<'a>, track: &'a Track, checkpoint: Ts) -> Coordinator<'a> {
        let now = runtime::now();
        Coordinator {
            follower,
            division,
            track,
            board: Board::new(follower.cluster, division.schedule, &track.span),
            own: Share::new(follower.feeds, &track.directory),
            meter: Meter::default(),
            loads: Vec::new(),
            load_seconds: 1.0,
            measured: checkpoint,
            wanted: (0, now),
            planned: (Vec::new(), now),
            excluded: Vec::new(),
            shares: Vec::new(),
            step: STEP_MIN,
            next_round: now,
        }
    }

    /// Starts from the ranges of the last round. One process might take very long to end a first segment alone.
    pub async fn inherit(&mut self) -> Result<()> {
        if !self.division.crew.helpers().is_empty() {
            let spans = self
                .board
                .read(0)
                .await?
                .round
                .shares
                .into_iter()
                .filter_map(|share| share.span);
            let keys = Vec::from_iter(spans.map(|span| backup::span::user_bounds(self.follower.cluster.api, &span)[0].clone()));
            self.wanted.0 = keys.len().saturating_sub(1);
            self.loads = vec![LogLoad {
                work: keys.len() as u64,
                keys,
            }];
        }
        Ok(())
    }

    pub fn on_change(&mut self, change: &client::Change) {
        self.meter.add(&change.key, change.value.len());
    }

    /// Adapts the ranges to the load and to the live helpers. Returns true if the track is divided after `checkpoint`.
    pub async fn plan(&mut self, checkpoint: Ts) -> Result<bool> {
        if self.shares.is_empty() && checkpoint > self.measured {
            let load = self.meter.take();
            self.on_loads(vec![load], checkpoint);
        }
        let mut helpers = self.division.crew.helpers();
        self.excluded.retain(|id| helpers.contains(id));
        helpers.retain(|id| !self.excluded.contains(id));
        helpers.truncate(self.wanted.0);
        if self.shares.is_empty() || helpers != self.planned.0 || (self.is_old(self.planned.1) && self.is_uneven()) {
            let shares = self.cut(&helpers);
            if shares.len() != self.shares.len() {
                let (data, processes) = (backup::log::track_name(&self.track.span), shares.len().max(1));
                (self.follower.notify)(Notice::Divided { data, processes });
                // A coordinator that stops leaves its ranges to its successor.
                if shares.is_empty() && !self.follower.stop.is_requested() {
                    self.own.close();
                    self.board.post(&LogRound::default()).await?;
                }
            }
            (self.shares, self.planned) = (shares, (helpers, runtime::now()));
        }
        Ok(!self.shares.is_empty())
    }

    /// Runs `round`, after choosing its end and its shares. Returns `None` if it was given up. Processes may then still write files
    /// with its segment ID.
    pub async fn run(&mut self, mut round: LogRound) -> Result<Option<Recorded>> {
        let Follower {
            cluster, options, stop, ..
        } = *self.follower;
        let _due_either_way = runtime::timeout(self.next_round.since(runtime::now()), stop.requested()).await;
        let (now, started) = (cluster.timestamp().await?, runtime::now());
        // The next round confirms this one, so two of them take as long as an undivided segment.
        self.next_round = started + options.interval / 2;
        let until = now.min(Ts::compose(
            Ts(round.after_ts).physical_ms() + self.step.as_millis() as u64,
            0,
        ));
        (round.until_ts, round.shares) = (until.0, self.shares.clone());
        let posted = self.board.post(&round).await?;
        let Some(reports) = Box::pin(self.collect(&posted)).await? else {
            return Ok(None);
        };
        let is_quick = runtime::now().since(started) < STEP_MIN;
        self.step = STEP_MIN.max(if until < now && is_quick {
            self.step * 2
        } else {
            self.step / 2
        });

        let (mut files, mut events, mut loads) = (Vec::new(), Vec::new(), Vec::new());
        for report in reports {
            files.extend(report.changes);
            events.extend(report.events);
            loads.extend(report.load);
        }
        let Some(files) = in_order(&round, files) else {
            return Ok(None);
        };
        self.on_loads(loads, until);
        runtime::reach("divided log round");
        Ok(Some(Recorded { until, files, events }))
    }

    /// Records the first share, and returns the reports of all.
    async fn collect(&mut self, posted: &Posted) -> Result<Option<Vec<LogReport>>> {
        let (round, directory) = (&posted.round, &self.track.directory);
        let (first, others) = round.shares.split_first().expect("the track is divided");
        let Some(own) = self
            .own
            .record(&self.board, posted, &first.span.clone().unwrap_or_default())
            .await?
        else {
            return Ok(None);
        };
        loop {
            let (news, live) = (self.board.read(posted.revision).await?, self.division.crew.helpers());
            let awaited = Vec::from_iter(
                others
                    .iter()
                    .map(|share| share.helper_id)
                    .filter(|id| !news.done.contains(id)),
            );
            if news.revision > 0 || awaited.iter().any(|id| !live.contains(id)) {
                return Ok(None);
            }
            if awaited.is_empty() {
                break;
            }
            runtime::sleep(poll_interval(self.follower.cluster.timings())).await;
        }
        let reads = stream::iter(others).map(async |share| {
            let name = report_name(round, share.helper_id);
            let read = directory.read_message::<LogReport>(&name).await;
            directory.discard(&name).await;
            (share.helper_id, read)
        });
        let mut reports = vec![own];
        for (helper_id, read) in reads.buffered(REQUESTS_AT_ONCE).collect::<Vec<_>>().await {
            match read {
                Ok((report, _)) if report.round.as_ref() == Some(round) => reports.push(report),
                Err(error) if !error.is_bad_backup() => return Err(error),
                _ => {
                    (self.follower.notify)(Notice::HelperExcluded(helper_id));
                    self.excluded.push(helper_id);
                }
            }
        }
        Ok((reports.len() == round.shares.len()).then_some(reports))
    }

    /// Rates are per second of the feed, so a backlog shows the load that has caused it.
    fn on_loads(&mut self, loads: Vec<LogLoad>, until: Ts) {
        let covered = Duration::from_millis(until.physical_ms().saturating_sub(self.measured.physical_ms()));
        self.load_seconds = covered.max(self.follower.options.interval / 2).as_secs_f64();
        (self.loads, self.measured) = (loads, until);
        let needed = self.processes_needed().sum::<f64>() as usize;
        // A coordinator that has just started keeps the helpers of its predecessor.
        if needed >= self.wanted.0.max(1) || self.is_old(self.wanted.1) {
            self.wanted = (needed, runtime::now());
            self.division.request(self.track.span.family(), needed);
        }
    }

    /// Returns each load as a multiple of what one process should take.
    fn processes_needed(&self) -> impl Iterator<Item = f64> {
        // Tests divide their logs at a fraction of the load.
        let rate = match (runtime::is_simulated(), self.follower.cluster.timings() == Timings::SHORT) {
            (true, _) => 0.1,
            (false, true) => 100.0,
            (false, false) => RATE_PER_PROCESS,
        };
        self.loads.iter().map(move |load| load.work as f64 / self.load_seconds / rate)
    }

    fn is_uneven(&self) -> bool {
        let mean = self.processes_needed().sum::<f64>() / (self.planned.0.len() + 1) as f64;
        self.processes_needed().any(|needed| needed > IMBALANCE_MAX * mean.max(1.0))
    }

    fn is_old(&self, since: MonoTime) -> bool {
        runtime::now().since(since) > self.follower.options.interval * STEADY_INTERVALS
    }

    /// Returns no shares if there would be only one.
    fn cut(&self, helpers: &[u64]) -> Vec<LogShare> {
        let (api, span) = (self.follower.cluster.api, &self.track.span);
        let bounds = [
            vec![Bytes::new()],
            balance::cuts(&self.loads, helpers.len() + 1),
            vec![Bytes::new()],
        ]
        .concat();
        let spans = bounds
            .windows(2)
            .filter_map(|pair| feeds::changed_span(api, span, [&pair[0], &pair[1]]));
        let ids = [0].into_iter().chain(helpers.iter().copied());
        let shares = Vec::from_iter(spans.zip(ids).map(|(span, helper_id)| LogShare {
            helper_id,
            span: Some(span),
        }));
        let covered = Vec::from_iter(shares.iter().filter_map(|share| share.span.clone()));
        assert!(
            backup::span::outside(span, &covered).is_empty(),
            "the shares must cover their track"
        );
        if shares.len() > 1 { shares } else { Vec::new() }
    }
}

/// Sorts the files of a round by their numbers. Returns `None` if one is skipped or repeated, which a segment cannot express.
fn in_order(round: &LogRound, files: Vec<DataFile>) -> Option<Vec<DataFile>> {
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
        let round = LogRound {
            first_file: 9,
            ..LogRound::default()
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
