//! `migrate --compare`: compares a standby with its source, while both run.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result};
use backup::job::{Connections, lease};
use base::Ts;

use super::{Route, point_fields};
use crate::output::Output;
use crate::text::excerpt;
use crate::transfer::safe_point::SafePoint;
use crate::transfer::source::Source;
use crate::transfer::verify;

const SAFE_POINT_TTL: Duration = Duration::from_secs(600);

/// Returns true if the two snapshots of the recovery point are equal. Raw data is compared as it is now.
pub(in crate::transfer) async fn run(out: &mut Output<impl Write>, route: &Route<'_>) -> Result<bool> {
    let jobs = lease::list(&Connections::new(route.to.pd())).await?;
    let state = route
        .find_checkpoint(jobs.running.iter().chain(&jobs.unfinished).chain(&jobs.succeeded))
        .filter(|state| state.source_ts > 0)
        .context("no standby of this source has a complete copy of exactly these keys; see `ferrite ctl job`")?;
    let [source, target] = [(route.from, state.source_ts), (route.to, state.target_ts)].map(|(cluster, ts)| Source {
        cluster,
        ts: Ts(ts),
        reads_ttl: state.keeps_ttl,
    });
    let [of_source, of_target] = [&source, &target].map(|side| SafePoint::new(side, "compare", SAFE_POINT_TTL));
    let compared = of_source
        .hold(of_target.hold(verify::compare(&source, &target, route.range)))
        .await;
    futures::join!(of_source.release(), of_target.release());
    let comparison = compared?;
    if let Some((key, difference)) = &comparison.first_difference {
        eprintln!("the clusters differ: key {} {difference}", excerpt(key));
    }
    out.card([point_fields(&state), comparison.summary()].concat())?;
    Ok(comparison.differences == 0)
}
