//! Records a failed backup command in PD, because nobody may read the command's output.

use std::time::Duration;

use anyhow::{Result, anyhow};
use backup::Location;
use recovery::{Selection, failures};

use crate::Args;

pub const INCOMPLETE: &str = "it cannot restore the keyspaces that have an unfinished restore or migration";
/// The cluster itself may be why the command has failed.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Records `outcome` if it is a failure, and returns it.
pub async fn record(global: &Args, kind: &str, url: &str, keys: Result<Selection>, outcome: Result<bool>) -> Result<bool> {
    let error = match &outcome {
        Ok(false) if kind == proto::jobs::BACKUP => &anyhow!(INCOMPLETE),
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
            failures::record(&cluster, kind, subject, keys.as_ref().ok(), describe(error)).await
        };
        let _best_effort = tokio::time::timeout(RECORD_TIMEOUT, Box::pin(record)).await;
    }
    outcome
}

/// Describes an error for PD: on one line, and without keys and credentials.
pub fn describe(error: &anyhow::Error) -> String {
    // It may quote the key's command, and what that has printed.
    if error.is::<crypto::Error>() {
        return "cannot load the encryption key; see the output of the command or the agent".to_owned();
    }
    let text = backup::redact_urls(&base::log::chain(error.as_ref()).to_string());
    let text = pd_server::jobs::without_keys(&text).replace(char::is_control, " ");
    let fits = |(at, letter): &(usize, char)| at + letter.len_utf8() <= pd::backups::TEXT_BYTES_MAX;
    text.char_indices().take_while(fits).map(|(_, letter)| letter).collect()
}

#[cfg(test)]
mod tests {
    use crypto::{KeySource, MasterKey};

    use super::*;

    #[test]
    fn a_stored_error_is_short_and_has_no_secret() {
        let error = anyhow!("key \"hunter2\"\n{}", "é".repeat(2000)).context("s3://b/p?secret-access-key=hunter2");
        let text = describe(&error);
        assert!(text.starts_with("s3://b/p?[redacted]: key <hidden> é"), "{text}");
        assert!(text.len() <= pd::backups::TEXT_BYTES_MAX);
        let path = "/nonexistent/hunter2".into();
        let error = MasterKey::load(&KeySource::File { path }).unwrap_err();
        assert!(!describe(&error.into()).contains("hunter2"));
    }
}
