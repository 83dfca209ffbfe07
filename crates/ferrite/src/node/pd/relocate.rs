//! Prepares the data of a PD member that starts at a new address. [`pd_server::peers::relocate`] explains the protocol.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use net::security::Security;
use pd::log::Stored;
use pd::log::file::FileLog;
use pd::{Handle, MemberId, State, recovery};
use pd_server::peers::Peers;
use pd_server::peers::bootstrap::Bootstrap;
use pd_server::peers::relocate::{Mover, Plan};
use proto::ferrite_pd::{LogEnd, Member};
use tracing::info;

use super::{blocking, bootstrap_mode, open, random_id, serve_peers, write};
use crate::config::{Config, strip_scheme};
use crate::encryption::Encryption;
use crate::failure::Failure;

/// Decides how a member continues that has the configured name and addresses of `me`. Returns `None` if it has not moved. Other
/// members reach it on `port`. Changes nothing in `dir`, which holds `stored` and its `state`.
pub(super) async fn plan(
    config: &Config,
    security: &Security,
    dir: &Path,
    (stored, state): (&Stored, &State),
    port: &TcpListener,
    me: &Member,
) -> anyhow::Result<Option<Plan>> {
    let identity = stored.identity.clone();
    let Some(old) = state
        .members
        .get(&identity.member)
        .filter(|old| !addresses(old).eq(addresses(me)))
    else {
        return Ok(None);
    };
    let (last, dialer) = (recovery::last(stored), &security.dialer);
    let mover = Mover {
        me,
        group: identity.group,
        log_end: LogEnd {
            term: last.term,
            index: last.index,
        },
        state,
    };
    let listed = match bootstrap_mode(config) {
        mode @ Bootstrap::InitialCluster(_) => mode.urls(dialer),
        Bootstrap::Single | Bootstrap::Join(_) => Vec::new(),
    };
    let plan = if me.peer_urls.iter().any(|url| listed.contains(url)) {
        let handle = Handle::not_started(identity.member);
        let peers = Peers::new(handle.clone(), me.clone(), identity).moving(mover.log_end);
        let listener = serve_peers(config, security, port.try_clone()?, &handle, &peers)?;
        let plan = mover.negotiate(&listed, dialer).await;
        listener.stop(config.server.drain.0).await;
        plan
    } else if state.members.len() == 1 {
        Plan::Found
    } else {
        Plan::Stay
    };
    info!(old = ?old.peer_urls, new = ?me.peer_urls, ?plan, "PD member has a new address");
    if plan == Plan::Stay && mover.is_copy_of_running(&old.peer_urls, dialer).await {
        let (dir, address) = (dir.to_owned(), old.peer_urls.join(","));
        return Err(Failure::OriginalRunning { dir, address }.into());
    }
    Ok(Some(plan))
}

/// Opens the log in `dir`, and carries out the result of [`plan`].
pub(super) async fn open_with_plan(
    config: &Config,
    encryption: &Arc<Encryption>,
    dir: &Path,
    me: &Member,
    plan: Option<Plan>,
) -> anyhow::Result<FileLog> {
    let log = open(dir, encryption).await?;
    match plan {
        None | Some(Plan::Stay) => Ok(log),
        Some(Plan::Found) => {
            let mut me = me.clone();
            let is_named = !config.pd.name.is_empty() || matches!(bootstrap_mode(config), Bootstrap::InitialCluster(_));
            if !is_named && let Some(old) = recovery::state(log.stored())?.members.remove(&MemberId(me.id)) {
                me.name = old.name;
            }
            let moved = recovery::moved(log.stored(), me, random_id())?;
            write(log, moved).await
        }
        Some(Plan::Rejoin) => {
            drop(log);
            let old_dir = dir.to_owned();
            blocking(move || set_aside(&old_dir).with_context(|| format!("set {} aside", old_dir.display()))).await?;
            open(dir, encryption).await
        }
    }
}

/// Without schemes, because enabling TLS is not a move.
fn addresses(member: &Member) -> impl Iterator<Item = &str> {
    member
        .peer_urls
        .iter()
        .chain(&member.client_urls)
        .map(|url| strip_scheme(url))
}

/// Renames `dir` to `dir.before-move` and leaves an empty directory, with which the member joins even after a crash. If that
/// name is taken, it gets a number.
fn set_aside(dir: &Path) -> std::io::Result<()> {
    let dir = dir.canonicalize()?;
    let with_suffix = |suffix: &str| {
        let mut name = dir.clone().into_os_string();
        name.push(suffix);
        PathBuf::from(name)
    };
    let (mut aside, mut number) = (with_suffix(".before-move"), 1);
    while aside.try_exists()? {
        number += 1;
        aside = with_suffix(&format!(".before-move.{number}"));
    }
    std::fs::rename(&dir, aside)?;
    kv_server::disk::private_dir::create(&dir)?;
    std::fs::File::open(dir.join(".."))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn setting_a_directory_aside_deletes_no_other() {
        let root = tempfile::tempdir().unwrap();
        let moves = [
            ("pd", "pd.before-move"),
            ("pd", "pd.before-move.2"),
            ("pd.1", "pd.1.before-move"),
        ];
        for (name, aside) in moves {
            let dir = root.path().join(name);
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("log"), aside).unwrap();
            set_aside(&dir).unwrap();
        }
        for (_, aside) in moves {
            assert_eq!(fs::read_to_string(root.path().join(aside).join("log")).unwrap(), aside);
        }
    }
}
