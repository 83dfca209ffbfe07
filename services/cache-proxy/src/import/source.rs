//! What the import must know about the source as a whole: whether it is still the same server, and what it has besides keys.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};

use super::connection::{Connection, check, is_transient, request};
use crate::ferrite::KEYSPACE_EVENTS;

/// The fields of `INFO` that change when a server restarts, fails over or copies another primary.
const IDENTITY_FIELDS: [&str; 2] = ["run_id", "master_replid"];

/// Identifies the data that a server has. It is empty if the server reports none of the fields.
#[derive(Default, PartialEq, Eq)]
pub struct Identity(Vec<String>);

impl Identity {
    pub fn of(info: &BTreeMap<String, String>) -> Identity {
        Identity(IDENTITY_FIELDS.iter().filter_map(|name| info.get(*name).cloned()).collect())
    }

    /// Fails unless everything that was read so far came from this identity. Call it after the reads, and before acting on them.
    pub async fn check(&self, source: &mut Connection) -> Result<()> {
        let is_same = Identity::of(&source.info().await?) == *self;
        ensure!(
            is_same,
            "{}",
            changed(source, "has restarted, failed over or changed its primary")
        );
        Ok(())
    }

    /// Fails if the source has lost its connection, and a restart could not be noticed.
    pub fn check_reconnect(&self, source: &Connection) -> Result<()> {
        let is_safe = source.is_connected() || !self.0.is_empty();
        ensure!(
            is_safe,
            "{}",
            changed(source, "has lost its connection, and may have restarted")
        );
        Ok(())
    }
}

/// Describes what the source has besides keys. A pool can hold none of it.
pub async fn extras(source: &mut Connection) -> Result<Vec<String>> {
    let info = source.info().await?;
    // A server that lacks one of these commands answers with an error, which is an empty list here.
    let lists = vec![request([b"FUNCTION", b"LIST"]), request([b"FT._LIST"])];
    let lists = source.try_pipeline(lists).await?;
    // The user may not be allowed to run `FUNCTION`.
    let reported = info.get("number_of_libraries").and_then(|count| count.parse::<usize>().ok());
    let counts = [
        (lists[0].list().len().max(reported.unwrap_or(0)), "function libraries"),
        (lists[1].list().len(), "search indexes"),
    ];
    let present = counts.into_iter().filter(|(count, _)| *count > 0);
    Ok(present.map(|(count, what)| format!("{count} {what}")).collect())
}

/// Returns the source's classes of keyspace events, unless the operator has `stated` them.
pub async fn event_classes(source: &mut Connection, stated: Option<&str>) -> Result<String> {
    if let Some(classes) = stated {
        return Ok(classes.into());
    }
    keyspace_events(source).await?.with_context(|| {
        format!(
            "{source} does not report {KEYSPACE_EVENTS}, on which its subscribers may depend: pass the setting's value with \
             --keyspace-events, or --keyspace-events '' if it is not in use"
        )
    })
}

/// Adds the source's classes of keyspace events to those of the pool. Describes the setting if the pool rejects it.
///
/// Call it after the passes, whose writes would otherwise cause events.
pub async fn add_event_classes(target: &mut Connection, classes: &str) -> Result<Option<String>> {
    if !classes.contains(['K', 'E']) {
        return Ok(None);
    }
    // Other databases of the pool may need the classes that it has.
    let both = keyspace_events(target).await?.unwrap_or_default() + classes;
    let set = request([b"CONFIG", b"SET", KEYSPACE_EVENTS.as_bytes(), both.as_bytes()]);
    let setting = format!("setting {KEYSPACE_EVENTS} {classes:?}");
    match check(&target.try_pipeline(vec![set]).await?) {
        Ok(()) => chassis::cli::print(&format!("copied the {setting}\n")).map(|_| None),
        Err(error) if is_transient(&error) => Err(error.context(format!("copy the {setting}"))),
        Err(error) => Ok(Some(format!("{setting} ({error})"))),
    }
}

/// Returns `None` if the server does not allow `CONFIG GET`, as many managed ones do not.
async fn keyspace_events(server: &mut Connection) -> Result<Option<String>> {
    let replies = server
        .try_pipeline(vec![request([b"CONFIG", b"GET", KEYSPACE_EVENTS.as_bytes()])])
        .await?;
    match check(&replies) {
        Err(error) if is_transient(&error) => Err(error.context(format!("read {KEYSPACE_EVENTS} of {server}"))),
        _ => Ok(replies[0].list().get(1).and_then(|value| value.text()).map(str::to_owned)),
    }
}

fn changed(source: &Connection, event: &str) -> String {
    format!(
        "{source} {event}, so the import has stopped. The pool keeps what was copied, which may be the only copy: check that the \
         source has its data before you import again with --yes"
    )
}
