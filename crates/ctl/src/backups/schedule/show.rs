//! The tables of `backup schedule`.

use std::io::Write;
use std::time::Duration;

use anyhow::Result;
use base::{TimeSpan, WallTime};
use pd::backups::due_ms;
use pd_server::backups::Summary;
use proto::ferrite_agent::{Backups, Run, Schedule, Window};
use serde_json::Value;

use crate::output::{Field, Output, clock_time, precise_time};

/// Lists the schedules that cover `keyspace`, or all of them.
pub fn schedules(
    out: &mut Output<impl Write>,
    backups: &Backups,
    keyspace: Option<u32>,
    now_ms: u64,
    summary: impl Fn(&Schedule) -> Summary,
) -> Result<()> {
    let row = |schedule: &Schedule| -> Vec<Field> {
        let (spec, Summary { state, problems }) = (schedule.spec(), summary(schedule));
        let has_next = !spec.is_standby && !schedule.is_paused && !schedule.is_dormant();
        vec![
            ("name", text(&schedule.name)),
            ("kind", spec.kind_name().into()),
            ("state", state.into()),
            ("place", text(&spec.place)),
            ("keyspace_id", spec.keyspace_id.into()),
            ("every", span(spec.every_ms)),
            ("keep", span(spec.keep_ms)),
            ("last_backup", time(schedule.backup_snapshot_ms)),
            ("next_backup", has_next.then(|| time(due_ms(schedule, now_ms))).into()),
            ("full_every", span(spec.full_every_ms)),
            ("problem", problems.first().map(|problem| text(problem)).into()),
        ]
    };
    let covers = |schedule: &&Schedule| {
        keyspace
            .zip(schedule.spec().keyspace_id)
            .is_none_or(|(asked, own)| asked == own)
    };
    Ok(out.table(backups.schedules.iter().filter(covers).map(row).collect())?)
}

pub fn history(out: &mut Output<impl Write>, schedule: &Schedule) -> Result<()> {
    Ok(out.table(schedule.history.iter().chain(schedule.runs()).map(run_fields).collect())?)
}

pub fn run_fields(run: &Run) -> Vec<Field> {
    vec![
        ("id", run.id.into()),
        ("task", run.kind().name().into()),
        ("state", run.outcome().name().into()),
        ("agent", text(&run.agent_name)),
        ("started", time(run.started_ms)),
        ("ended", time(run.ended_ms)),
        ("error", text(&run.error)),
    ]
}

/// Returns false if nothing can be restored.
pub fn windows(out: &mut Output<impl Write>, backups: &Backups, keyspace: Option<u32>) -> Result<bool> {
    let mut rows = Vec::new();
    for schedule in &backups.schedules {
        let row = |window: &Window| -> Vec<Field> {
            vec![
                ("schedule", text(&schedule.name)),
                ("kind", if window.backup.is_empty() { "log" } else { "backup" }.into()),
                ("from", precise_time(WallTime(window.from_ms)).into()),
                ("to", precise_time(WallTime(window.to_ms)).into()),
                ("location", text(&schedule.location_of(window))),
                (
                    "listed",
                    schedule.catalog.as_ref().map(|catalog| time(catalog.listed_ms)).into(),
                ),
            ]
        };
        rows.extend(schedule.windows().iter().filter(|window| window.covers(keyspace)).map(row));
    }
    let has_windows = !rows.is_empty();
    if !has_windows {
        let keys = if keyspace.is_some() {
            "this keyspace"
        } else {
            "the whole cluster"
        };
        eprintln!("no schedule can restore {keys}; `ferrite ctl backup list URL` describes other backups");
    }
    out.table(rows)?;
    Ok(has_windows)
}

pub fn agents(out: &mut Output<impl Write>, backups: &Backups) -> Result<()> {
    let mut rows = Vec::new();
    for agent in &backups.agents {
        for place in &agent.places {
            let schedules = backups
                .schedules
                .iter()
                .filter(|schedule| agent.place_of(schedule) == Some(place));
            let runs = schedules.flat_map(Schedule::runs).filter(|run| run.agent_id == agent.id);
            rows.push(vec![
                ("agent", text(&agent.name)),
                ("kind", if place.is_source { "source" } else { "destination" }.into()),
                ("place", text(&place.name)),
                ("location", text(&place.location)),
                ("key_fingerprint", text(&place.key_fingerprint)),
                ("runs", runs.count().into()),
            ]);
        }
    }
    Ok(out.table(rows)?)
}

fn span(ms: u64) -> Value {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    match ms {
        0 => Value::Null,
        _ if ms.is_multiple_of(DAY_MS) => format!("{}d", ms / DAY_MS).into(),
        _ => TimeSpan(Duration::from_millis(ms)).to_string().into(),
    }
}

fn time(ms: u64) -> Value {
    (ms > 0).then(|| clock_time(WallTime(ms))).into()
}

fn text(text: &str) -> Value {
    (!text.is_empty()).then(|| text.replace(char::is_control, " ")).into()
}
