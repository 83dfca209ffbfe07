//! Flashbacks, range deletions and imports.

use anyhow::{Context, Result};
use client::KeyRange;
use serde_json::json;

use super::World;
use super::execute::{Expect, timestamp};
use crate::chaos::model::Kind;
use crate::chaos::recovery::site::Values;
use crate::chaos::recovery::step::{self, Step, Variant};
use crate::chaos::recovery::term::{Change, Origin};
use history::timeline::{Visibility, Window};

/// Timestamps that are further apart than this have jumped, and a time near a jump may be taken for a skipped timestamp.
const JUMP_MS_MIN: u64 = 60_000;

impl World {
    pub(super) fn flash_back(&mut self, step: Step) -> Result<()> {
        let term = self.term();
        let moment = term.moment(step, step.variant == Variant::FlashbackClock)?;
        let has_jump = moment.window.to.physical_ms() >= moment.window.from.physical_ms() + JUMP_MS_MIN;
        let is_broken = term.timeline.lock().is_broken(step.prefix, moment.window);
        let line = format!("flashback --to-time {} --yes{}", moment.text, step.selection());
        let Some((row, window)) = self.change(step.prefix, &line, Expect::success_if(!has_jump && !is_broken))? else {
            return Ok(());
        };
        let ts = timestamp(&row, "to_ts")?;
        term.check_moment(&moment, ts)?;
        let change = Change {
            author: "a flashback",
            prefix: step.prefix,
            visibility: Visibility::Atomic,
            window,
        };
        term.adopt(&[Kind::Txn], &change, &Origin::new(&term, Window::at(ts)))
            .map(drop)
    }

    pub(super) fn delete_range(&mut self, step: Step) -> Result<()> {
        let line = format!("del-range --prefix={} --yes", step.prefix);
        let (kind, visibility, window) = match step.variant {
            Variant::DeleteRaw => (Kind::Raw, Visibility::PerKey, self.change_surely(step.prefix, &line)?),
            // This is no break, so earlier snapshots must stay readable.
            Variant::DeleteAtomic => {
                let window = self.change_surely(step.prefix, &format!("{line} --txn"))?;
                (Kind::Txn, Visibility::Atomic, window)
            }
            _ => (Kind::Txn, Visibility::PerKey, self.delete_txn_range(step)?),
        };
        let values = Values::from_iter(step::keys(step.prefix).into_iter().map(|key| (key, None)));
        self.record("a range deletion", kind, &values, visibility, window);
        Ok(())
    }

    /// No command does this, so the requests go to the store.
    fn delete_txn_range(&mut self, step: Step) -> Result<Window> {
        let term = self.term();
        let range = match step.prefix {
            "" => KeyRange::from("a".."z"),
            prefix => KeyRange::prefix(prefix),
        };
        term.reserve(step.prefix)?;
        let from = term.now()?;
        if step.variant == Variant::DestroyTxn {
            self.primary.destroy_txn_range(&range)?;
        } else {
            self.primary.delete_txn_range(&range)?;
        }
        let window = Window::new(from, term.now()?);
        self.note(&format!("deleted {range:?} {window}"));
        self.on_break(step.prefix, Window::up_to(window.to));
        Ok(window)
    }

    /// Overwrites every other key of the selection.
    pub(super) fn import(&mut self, step: Step) -> Result<()> {
        let (term, mut values, mut rows) = (self.term(), Values::new(), String::new());
        for key in step::keys(step.prefix).into_iter().step_by(2) {
            let value = term.new_value(&key);
            let row = json!({"key": hex::encode(&key), "value": hex::encode(&value), "encoding": "hex"});
            rows += &format!("{row}\n");
            values.insert(key, Some(value));
        }
        let file = self.new_path("import") + ".jsonl";
        std::fs::write(&file, rows)?;
        let (kind, flag) = match step.variant {
            Variant::ImportTxn => (Kind::Txn, " --txn"),
            _ => (Kind::Raw, ""),
        };
        let window = self.change_surely(step.prefix, &format!("import {file}{flag}"))?;
        self.record("an import", kind, &values, Visibility::PerKey, window);
        Ok(())
    }

    /// Executes a command that has no preconditions, and returns when it ran.
    fn change_surely(&mut self, prefix: &str, line: &str) -> Result<Window> {
        let (_, window) = self
            .change(prefix, line, Expect::Success)?
            .context("the command was rejected")?;
        Ok(window)
    }

    fn record(&self, author: &'static str, kind: Kind, values: &Values, visibility: Visibility, window: Window) {
        let change = Change {
            author,
            prefix: "",
            visibility,
            window,
        };
        self.term().record(kind, values, &change);
    }
}
