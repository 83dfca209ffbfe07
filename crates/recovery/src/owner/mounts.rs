//! Distinguishes a new local directory from one whose storage is not mounted.
//!
//! Both are empty, and writes to both succeed. A log in a bare mount point would look healthy, fill the wrong disk, and vanish
//! under the next mount. PD therefore remembers where the cluster has written, and only [`claim`](super::claim()) starts there again.
//!
//! A bucket cannot be unmounted. If its files are gone, a new log and a new backup are the right response.

use backup::directory::Directory;
use backup::ownership::Ownership;
use backup::{Error, Result, log};
use proto::etcdserverpb::PutRequest;
use proto::etcdserverpb::request_op::Request as Op;

use super::{marks, place_of};
use crate::Connections;
use crate::lease::{delete, transact};

/// Followed by the place of a local directory in which the cluster has started a log. The log can be a mount of its own.
const LOGS: &str = "/ferrite/identity/logs/";

/// Fails if the log that the cluster has written in `parent` is not there.
pub async fn check_log(connections: &Connections, parent: &Directory) -> Result<()> {
    if is_local(parent) && marks::read(connections, &key_of(parent)).await?.1 > 0 && !has_log(parent).await? {
        return Err(not_mounted(parent, "the log"));
    }
    Ok(())
}

/// Call this once the log exists.
pub async fn remember_log(connections: &Connections, parent: &Directory) -> Result<()> {
    if is_local(parent) {
        let put = PutRequest {
            key: key_of(parent).into(),
            ..PutRequest::default()
        };
        transact(connections, None, vec![Op::RequestPut(put)]).await?;
    }
    Ok(())
}

/// Allows a new log in `parent`, if the earlier one is gone.
pub(super) async fn forget_lost_log(connections: &Connections, parent: &Directory) -> Result<()> {
    if is_local(parent) && !has_log(parent).await? {
        transact(connections, None, vec![delete(&key_of(parent), "")]).await?;
    }
    Ok(())
}

/// Fails if the cluster has owned `directory`, which has neither its records nor its log now.
pub(super) async fn check_unowned(connections: &Connections, directory: &Directory) -> Result<()> {
    // The floor rises after a record was written. Another writer may have just done both, so the records are read again.
    if is_local(directory)
        && marks::of_claim(connections, place_of(&directory.location)).await?.floor_ts > 0
        && Ownership::read(directory).await?.term().is_none()
        && !has_log(directory).await?
    {
        return Err(not_mounted(directory, "the files"));
    }
    Ok(())
}

fn is_local(directory: &Directory) -> bool {
    directory.location.local_path().is_some()
}

/// A follower writes either file again if only that one is lost.
async fn has_log(parent: &Directory) -> Result<bool> {
    let directory = parent.join(log::DIRECTORY)?;
    Ok(directory.exists(log::HEADER).await? || directory.exists(log::IDENTITY).await?)
}

fn key_of(parent: &Directory) -> String {
    format!("{LOGS}{:016x}", place_of(&parent.location))
}

fn not_mounted(directory: &Directory, lacks: &'static str) -> Error {
    let location = directory.location.to_string();
    Error::NotMounted { location, lacks }
}
