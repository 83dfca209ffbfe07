//! [`Mirror`]: a copy that a watch maintains, as docs/build/watch.md describes.
//!
//! After every batch, the copy must be the state at the checkpoint. The watch may end with an error instead, and the copy then
//! starts again from a snapshot. A watch keeps receiving while it is not read, so the copy is updated only between steps.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{MonoTime, Ts};
use client::{Change, ChangeKind, KeyRange, Watch, WatchOptions};
use futures::StreamExt;

use super::site::named;
use super::term::Term;
use super::update::EXPIRED;
use super::{RETRY_INTERVAL, TIMEOUT, pause, wait};
use crate::chaos::model::Kind;
use history::timeline::{Consistency, State, View, Window};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

pub struct Mirror {
    kind: Kind,
    watch: Option<Watch>,
    copy: State,
    /// Zero until the snapshot is complete.
    checkpoint: Ts,
    /// A scan of raw keys may include later writes, so the copy is exact only from this checkpoint on.
    exact_from: Ts,
}

impl Mirror {
    pub fn new(kind: Kind) -> Mirror {
        Mirror {
            kind,
            watch: None,
            copy: State::new(),
            checkpoint: Ts(0),
            exact_from: Ts(1),
        }
    }

    /// Resumes on the new primary, which can recognize a foreign checkpoint only if that is before the promotion.
    pub fn on_promotion(&mut self, promoted_after: Ts) {
        if self.checkpoint <= promoted_after {
            self.watch = None;
        } else {
            *self = Mirror::new(self.kind);
        }
    }

    /// Checks every batch up to `goal`. Returns the errors with which watches have ended.
    pub fn catch_up(&mut self, term: &Term, goal: Ts) -> Result<Vec<String>> {
        let (kind, deadline, mut errors) = (self.kind, MonoTime::now() + TIMEOUT, Vec::new());
        while self.watch.is_none() || self.checkpoint < goal.max(self.exact_from) {
            ensure!(
                MonoTime::now() < deadline,
                "the {kind:?} watch is at {}, and does not reach {goal}; its last error: {:?}",
                self.checkpoint,
                errors.last()
            );
            match self.apply_batch(term) {
                Ok(true) if self.checkpoint >= self.exact_from => {
                    let view = View::new(kind, "", Window::at(self.checkpoint)).with(Consistency::Feed);
                    term.check(view, &self.copy)
                        .context("a watch has a wrong copy, and reports no error")?;
                }
                Ok(_) => {}
                Err(error) => {
                    errors.push(format!("the {kind:?} watch has ended: {error:#}"));
                    *self = Mirror::new(kind);
                    pause(RETRY_INTERVAL);
                }
            }
        }
        Ok(errors)
    }

    /// Returns false if no batch has arrived for a moment.
    fn apply_batch(&mut self, term: &Term) -> Result<bool> {
        let mut watch = match self.watch.take() {
            Some(watch) => watch,
            None => self.open(term)?,
        };
        let next = wait(tokio::time::timeout(RETRY_INTERVAL, watch.next()));
        let details = self.watch.insert(watch).details().to_vec();
        let Ok(next) = next else { return Ok(false) };
        let batch = next.context("the stream is closed")??;
        let has_scan = batch.snapshot || batch.changes.iter().any(|change| change.kind == ChangeKind::Ingest);
        for (index, change) in batch.changes.iter().enumerate() {
            self.apply(term, change, details[index].expires_at_ms)?;
        }
        if has_scan && self.kind == Kind::Raw {
            self.exact_from = term.now()?;
        }
        self.checkpoint = batch.checkpoint;
        Ok(true)
    }

    fn open(&self, term: &Term) -> Result<Watch> {
        let after = Some(self.checkpoint).filter(|checkpoint| *checkpoint > Ts(0));
        let options = WatchOptions {
            after,
            snapshot: after.is_none(),
            progress_interval: PROGRESS_INTERVAL,
            ..WatchOptions::default()
        };
        Ok(match self.kind {
            Kind::Raw => wait(term.clients.raw.watch(.., options))?,
            Kind::Txn => wait(term.clients.txn.watch(.., options))?,
        })
    }

    fn apply(&mut self, term: &Term, change: &Change, expires_at_ms: Option<u64>) -> Result<()> {
        let (key, value) = named(&change.key, &change.value, expires_at_ms);
        match change.kind {
            ChangeKind::Put if expires_at_ms == Some(EXPIRED) => _ = self.copy.remove(&key),
            ChangeKind::Put => _ = self.copy.insert(key, value),
            ChangeKind::Delete => _ = self.copy.remove(&key),
            ChangeKind::DeleteRange | ChangeKind::Ingest => {
                let range = KeyRange::new(&change.key, &change.end_key);
                self.copy.retain(|key, _| !range.contains(key.as_bytes()));
                if change.kind == ChangeKind::Ingest {
                    self.copy.extend(term.clients.scan(self.kind, range, change.commit_ts)?);
                }
            }
        }
        Ok(())
    }
}
