//! `status`: the dashboard's health verdict in a terminal.

use std::io::Write;
use std::time::Duration;

use anyhow::Context;
use base::MonoTime;
use dashboard::{Client, Repair, Severity, Summary, Verdict};
use pd::backups::{HIDDEN, without_keys};
use pd::role::Role;
use recovery::lease;
use recovery::schedules::Link;
use serde_json::json;

use super::Args;
use super::output::{Output, size};

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Returns true if the cluster is healthy. It uses no database client, which would require a PD leader.
pub async fn run(args: &Args, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
    let (_, mut summary) = fetch(args).await?;
    if summary.health.reasons.iter().any(|reason| reason.message.contains(HIDDEN)) {
        let _only_for_admins = tokio::time::timeout(args.timeout.0, Box::pin(reveal_keys(args, &mut summary))).await;
    }
    let health = &summary.health;
    let mut fields = vec![("verdict", json!(health.verdict))];
    if args.json {
        fields.extend([
            ("stores", json!(summary.stores.len())),
            ("stores_up", json!(summary.stores_up)),
            ("members", json!(summary.members.len())),
            ("members_up", json!(summary.members_up)),
            ("regions", json!(summary.regions)),
            ("reasons", json!(health.reasons)),
            ("broken_links", json!(summary.broken_links)),
            ("zones", json!(summary.zones)),
            ("repair", json!(summary.repair)),
            ("role", json!(summary.role)),
            ("rehearsals", json!(summary.rehearsals)),
        ]);
    } else {
        if let Some(role) = summary.role.as_deref().filter(|role| *role != Role::Primary.name()) {
            fields.push(("role", json!(role)));
        }
        fields.extend([
            (
                "stores",
                json!(format!("{} of {} up", summary.stores_up, summary.stores.len())),
            ),
            (
                "members",
                json!(format!("{} of {} up", summary.members_up, summary.members.len())),
            ),
            ("regions", json!(summary.regions)),
        ]);
        if summary.repair.regions > 0 {
            fields.push(("repair", json!(describe_repair(summary.repair))));
        }
        for zone in &summary.zones {
            let text = format!("{}: {}", zone.name, zone.outcome);
            fields.push(("zone", json!(text.replace(char::is_control, " "))));
        }
        fields.extend(summary.rehearsals.iter().map(|text| ("rehearsal", json!(text))));
        for reason in &health.reasons {
            let since = reason.since_ms.filter(|_| reason.severity != Severity::Notice);
            let since = since.and_then(|ms| jiff::Timestamp::from_second((ms / 1000) as i64).ok());
            let since = since.map(|time| format!(" Since {time}.")).unwrap_or_default();
            let text = format!("{}.{since} {}", reason.message, reason.action).replace(char::is_control, " ");
            fields.push((reason.severity.name(), json!(text)));
        }
    }
    out.card(fields)?;
    Ok(health.verdict == Verdict::Healthy)
}

/// The status is also logged and shown in browsers, so PD hides the keys in it. An admin gets them from the jobs' records.
async fn reveal_keys(args: &Args, summary: &mut Summary) -> anyhow::Result<()> {
    let link = Link::connect(&crate::site(args)).await?;
    for job in lease::list(&link.connections)
        .await?
        .running
        .iter()
        .filter(|job| !job.retrying.is_empty())
    {
        for reason in &mut summary.health.reasons {
            reason.message = reason.message.replace(&without_keys(&job.retrying), &job.retrying);
        }
    }
    Ok(())
}

/// Waits until the timeout for a cluster that is still starting.
pub async fn fetch(args: &Args) -> anyhow::Result<(Client, Summary)> {
    let dialer = super::entry::dialer(args).await?;
    let addresses: Vec<String> = super::endpoints(args).into_iter().map(str::to_owned).collect();
    let (client, deadline) = (Client::new(dialer), MonoTime::now() + args.timeout.0);
    loop {
        let outcome = client.summary(&addresses, args.timeout.0).await.map(|(_, summary)| summary);
        let is_starting = outcome
            .as_ref()
            .map_or_else(|error| error.status() == 503, |summary| summary.stores.is_empty());
        if !is_starting || MonoTime::now() >= deadline {
            let advice = if outcome.as_ref().is_err_and(dashboard::Error::is_timeout) {
                "no PD member reports the cluster's health; check --pd-addr, and that the members are running"
            } else {
                "no PD member reports the cluster's health; check --pd-addr, and --ca-path if it uses TLS"
            };
            return Ok((client, outcome.context(advice)?));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

fn describe_repair(repair: Repair) -> String {
    let plural = if repair.regions == 1 { "" } else { "s" };
    let time = match repair.seconds_left {
        None => String::new(),
        Some(seconds @ 0..120) => format!(", about {seconds} s"),
        Some(seconds @ 120..7200) => format!(", about {} min", seconds / 60),
        Some(seconds) => format!(", about {:.1} h", seconds as f64 / 3600.0),
    };
    let blocked = match repair.regions_blocked {
        0 => String::new(),
        regions => format!("; {regions} waiting for a quorum or a suitable store"),
    };
    format!(
        "{} region{plural} ({}) left{time}{blocked}",
        repair.regions,
        size(repair.bytes)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repair_shows_its_size_and_its_time_or_obstacle() {
        let describe = |regions, regions_blocked, seconds_left| {
            describe_repair(Repair {
                regions,
                bytes: 3 << 29,
                regions_blocked,
                seconds_left,
            })
        };
        assert_eq!(describe(16, 0, Some(150)), "16 regions (1.5GiB) left, about 2 min");
        assert_eq!(
            describe(1, 1, None),
            "1 region (1.5GiB) left; 1 waiting for a quorum or a suitable store"
        );
    }
}
