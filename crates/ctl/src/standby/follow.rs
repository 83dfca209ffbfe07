//! `standby follow` and `standby compare`.

use std::io::{self, Write};

use anyhow::Result;
use recovery::Site;
use recovery::follower::Stop;
use recovery::standby::{self, FollowOptions, Follower, Scope, Standby};

use super::fields::{data_field, point_fields};
use crate::output::{Field, Output};
use crate::signals::{signals, stop_at_signal};
use crate::transfer::{Selection, comparison_fields, print_notices};

/// Returns true if all standbys had caught up when they stopped.
pub async fn follow(
    source: &Site,
    target: &Site,
    options: &FollowOptions,
    selection: &Selection,
    out: &mut Output<impl Write>,
) -> Result<bool> {
    let follower = Follower {
        source,
        target,
        options,
        stop: &Stop::default(),
        notify: &print_notices(),
    };
    let work = async { follower.run().await.map_err(|error| selection.explain(error)) };
    let (mut rows, mut is_success) = (Vec::new(), true);
    for stopped in stop_at_signal(follower.stop, Box::pin(work)).await? {
        let (mut is_caught_up, mut compared) = (stopped.is_caught_up, Vec::new());
        if stopped.needs_verification {
            let mut next_signal = signals()?;
            eprintln!("comparing all data; repeat the signal to skip that");
            let comparison = Box::pin(follower.verify(&stopped, next_signal())).await?;
            (is_caught_up, compared) = (comparison.differences == 0, comparison_fields(&comparison));
        }
        is_success &= is_caught_up;
        rows.push((stopped.standby, [vec![("caught_up", is_caught_up.into())], compared].concat()));
    }
    print(out, &options.scope, rows)?;
    Ok(is_success)
}

/// Returns true if the clusters are equal.
pub async fn compare(source: &Site, target: &Site, scope: &Scope, out: &mut Output<impl Write>) -> Result<bool> {
    let results = standby::compare(source, target, scope, &print_notices()).await?;
    let is_equal = results.iter().all(|(_, comparison)| comparison.differences == 0);
    let rows = results
        .into_iter()
        .map(|(standby, comparison)| (standby, comparison_fields(&comparison)));
    print(out, scope, rows.collect())?;
    Ok(is_equal)
}

/// Prints a table for a whole cluster, and a card for a single standby.
fn print(out: &mut Output<impl Write>, scope: &Scope, results: Vec<(Standby, Vec<Field>)>) -> io::Result<()> {
    let is_all = matches!(scope, Scope::All);
    let mut rows = results.into_iter().map(|(standby, fields)| {
        let data = Vec::from_iter(is_all.then(|| data_field(&standby.span)));
        [data, point_fields(&standby.state), fields].concat()
    });
    if is_all {
        out.table(rows.collect())
    } else {
        rows.try_for_each(|row| out.card(row))
    }
}
