//! The file `join` in PD's data directory, which lists the members as `NAME=PEER_URL,...`.
//!
//! The start script of tidb-operator passes its URLs to `--join`. Without the file, the script asks a discovery service, which
//! responds only while PD runs. A cluster whose members had all stopped would then never start again.

use std::io;
use std::path::Path;

use base::durable;
use proto::ferrite_pd::Member;
use tracing::warn;

use crate::node::blocking;

/// Replaces the file. A failure is only logged, because PD must also start on a full disk.
pub async fn write(data_dir: &Path, members: &[Member]) {
    let entry = |member: &Member| Some(format!("{}={}", member.name, member.peer_urls.first()?));
    let text = members.iter().filter_map(entry).collect::<Vec<_>>().join(",");
    let (temporary, path) = (data_dir.join("join.tmp"), data_dir.join("join"));
    let replace = move || Ok(durable::replace(&path, &temporary, text.as_bytes()).map_err(io::Error::from)?);
    if let Err(error) = blocking(replace).await {
        warn!(%error, "failed to write the join file");
    }
}
