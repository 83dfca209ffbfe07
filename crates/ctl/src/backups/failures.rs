//! Records a failed backup command in PD, because nobody may read the command's output.

use std::time::Duration;

use anyhow::{Result, anyhow};
use backup::Location;
use recovery::{Selection, failures};

use crate::Args;

/// The cluster itself may be why the command has failed.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Records `outcome` if it is a failure, and returns it.
pub async fn record(global: &Args, kind: &str, url: &str, keys: Result<Selection>, outcome: Result<bool>) -> Result<bool> {
    let error = match &outcome {
        Ok(false) if kind == proto::jobs::BACKUP => &anyhow!(failures::INCOMPLETE),
        Ok(_) => return outcome,
        Err(error) => error,
    };
    let is_unreachable = matches!(
        error.downcast_ref(),
        Some(backup::Error::Client(client::Error::PdUnreachable { .. }))
    );
    // An I/O error is about printing the result.
    if !is_unreachable && !error.is::<std::io::Error>() {
        let subject = Location::parse(url).map(|location| location.to_string()).unwrap_or_default();
        let record = async {
            let cluster = crate::connect_for_job(global).await?;
            failures::record(
                &cluster,
                kind,
                subject,
                keys.as_ref().ok(),
                failures::describe(error.as_ref()),
            )
            .await
        };
        let _best_effort = tokio::time::timeout(RECORD_TIMEOUT, Box::pin(record)).await;
    }
    outcome
}
