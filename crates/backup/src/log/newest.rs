//! Files named `PREFIX_TS`, of which only the newest counts. The follower writes another one, and deletes the older ones.

use base::Ts;
use prost::Message;

use super::name;
use crate::directory::Directory;
use crate::{Error, Result};

/// The follower may replace a file during the listing, or between the listing and the read.
const READS_MAX: usize = 3;

/// Returns `None` if there is no such file.
pub async fn read<M: Message + Default>(directory: &Directory, prefix: &str) -> Result<Option<M>> {
    let mut outcome = Ok(None);
    for _ in 0..READS_MAX {
        if let Some(file) = directory.names().await?.files.iter().rfind(|file| matches(file, prefix)) {
            outcome = directory.read_message(file).await.map(|(message, _)| Some(message));
            if !matches!(outcome, Err(Error::Missing { .. })) {
                break;
            }
        }
    }
    outcome
}

/// `now` is a new timestamp.
pub async fn write(directory: &Directory, prefix: &str, message: &impl Message, now: Ts) -> Result<()> {
    directory
        .create_message(&format!("{prefix}{}", name::prefix(now)), message)
        .await?;
    discard_earlier(directory, prefix).await
}

pub(crate) async fn discard_earlier(directory: &Directory, prefix: &str) -> Result<()> {
    let mut files = Vec::from_iter(
        directory
            .names()
            .await?
            .files
            .into_iter()
            .filter(|file| matches(file, prefix)),
    );
    files.pop();
    let _left_for_a_prune = directory.try_discard(&files).await;
    Ok(())
}

fn matches(file: &str, prefix: &str) -> bool {
    let digits = file.strip_prefix(prefix).unwrap_or_default();
    digits.parse::<u64>().is_ok_and(|ts| name::prefix(Ts(ts)) == digits)
}
