//! Checks the batches of a watch, and describes their changes as the cases do.
//!
//! A description is `put a=1`, `delete a`, `delete_range a..m` or `snapshot a=1`. An old value adds ` was 0`, and an expiry adds
//! ` expires`, or ` expires at MS` unless it is a whole second. The delete of an expired key is `expiry a`. An initial value
//! whose own commit timestamp was saved as `NAME` adds ` from NAME`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};

use crate::protocol::{Line, unhex};

/// Describes the changes of a batch whose keys start with `prefix`, and advances the watch's `checkpoint`.
pub fn describe(batch: &Line, prefix: &str, saved: &BTreeMap<String, u64>, checkpoint: &mut u64) -> Result<Vec<String>> {
    let (before, after) = (*checkpoint, batch.number("number")?);
    ensure!(before <= after, "the checkpoint moved back from {before}: {batch}");
    *checkpoint = after;
    let text = |hex: &str| unhex(hex).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let key = |hex: &str| -> Result<String> {
        let key = text(hex)?;
        Ok(key
            .strip_prefix(prefix)
            .with_context(|| format!("{key} is not watched"))?
            .to_owned())
    };
    let (mut descriptions, mut last) = (Vec::new(), (0, 0));
    for change in batch.text("changes").split(',').filter(|change| !change.is_empty()) {
        let fields = Vec::from_iter(change.split(':'));
        let [
            kind,
            start,
            end,
            value,
            old_value,
            value_ts,
            start_ts,
            expires_at_ms,
            is_expiry,
        ] = fields[..]
        else {
            bail!("`{change}` is not a change");
        };
        let (value_ts, start_ts): (u64, u64) = (value_ts.parse()?, start_ts.parse()?);
        // Initial values are older than the snapshot that delivers them.
        let commit_ts = if batch.flag("snapshot") { start_ts } else { value_ts };
        ensure!(0 < start_ts && start_ts <= commit_ts, "invalid timestamps: {change}");
        ensure!(last <= (commit_ts, start_ts), "changes are out of order: {batch}");
        last = (commit_ts, start_ts);
        // This also fails if a transaction continues in the next batch.
        ensure!(
            before < commit_ts && commit_ts <= after,
            "{change} is not between the checkpoints {before} and {after}"
        );
        let mut description = match kind {
            "put" if batch.flag("snapshot") => format!("snapshot {}={}", key(start)?, text(value)?),
            "put" => format!("put {}={}", key(start)?, text(value)?),
            "delete" if is_expiry == "1" => format!("expiry {}", key(start)?),
            "delete" => format!("delete {}", key(start)?),
            _ => format!("{kind} {}..{}", key(start)?, key(end)?),
        };
        if old_value != "-" {
            description += &format!(" was {}", text(old_value)?);
        }
        if expires_at_ms != "0" {
            description += " expires";
        }
        let expires_at_ms: u64 = expires_at_ms.parse()?;
        if !expires_at_ms.is_multiple_of(1000) {
            description += &format!(" at {expires_at_ms}");
        }
        if batch.flag("snapshot") {
            ensure!(
                value_ts <= after && start_ts == after,
                "{change} lacks the snapshot's timestamp {after}"
            );
            if let Some((name, _)) = saved.iter().find(|(_, ts)| **ts == value_ts) {
                description += &format!(" from {name}");
            }
        }
        descriptions.push(description);
    }
    Ok(descriptions)
}
