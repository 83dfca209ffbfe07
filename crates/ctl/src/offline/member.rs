//! `unsafe-recover-pd`: makes one PD member the only member.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, bail};
use base::WallTime;
use net::random_id;
use pd::log::file::FileLog;
use pd::{MemberId, recovery};
use prost::Message;
use serde_json::json;

use super::hold;
use super::keys::Keys;
use crate::output::Output;

/// Make one PD member the only member, after half or more of the members are permanently lost.
///
/// Choose the survivor with the highest last term, then the highest last index. Never start the others with their old data.
/// After a fork, neither shows which side to keep: see docs/operate/recover/fork.md.
#[derive(Debug, clap::Args)]
pub struct MemberArgs {
    data_dir: PathBuf,
    /// Confirm the change.
    #[arg(long)]
    yes: bool,
}

/// Runs the command.
pub fn recover(out: &mut Output<impl Write>, args: &MemberArgs, keys: &Keys) -> anyhow::Result<bool> {
    let dir = args.data_dir.join("pd");
    if !dir.join("log").is_file() {
        bail!(
            "{} is not a PD data directory: pass the --data-dir of `ferrite server`, or use `found-pd` if all PD data is lost",
            args.data_dir.display()
        );
    }
    let _held = hold(&args.data_dir)?;
    let mut log = FileLog::open_with(&dir, MemberId(random_id()), keys.of_pd(&dir)?)?;
    let stored = log.stored();
    if stored.is_empty() {
        bail!("this member has no data: use another member's, or use `found-pd` if all PD data is lost");
    }
    let alone = recovery::alone(stored, WallTime::now())?;
    let alone = alone.context("this member's log shows that it was removed: use another member's data")?;
    let (last, state) = (recovery::last(stored), recovery::state(stored)?);
    let me = alone.identity.founders.first().map_or("", |me| me.name.as_str());
    out.card(vec![
        ("name", me.into()),
        ("id", stored.identity.member.0.into()),
        ("last_term", last.term.into()),
        ("last", last.index.into()),
        ("voters", json!(stored.snapshot.conf_state.voters)),
        ("forked", raftstore::log::lineage::is_forked(&stored.lineage).into()),
        ("stores", json!(Vec::from_iter(state.stores.keys().map(|store| store.0)))),
        ("settings_digest", settings_digest(&state).into()),
    ])?;
    if !args.yes {
        eprintln!("nothing was changed: pass --yes to make it the only member");
        return Ok(true);
    }
    log.begin(alone).context("write the recovered state")?;
    eprintln!("done: start it as before, and add others with empty data directories (`ferrite server --role pd --join ..`)");
    Ok(true)
}

/// Returns a digest of what operators and clients have stored in PD. It leaves out what a running cluster changes by itself.
fn settings_digest(state: &pd::State) -> String {
    let mut settings = pd::State::default();
    (settings.scheduling, settings.keyspaces) = (state.scheduling.clone(), state.keyspaces.clone());
    (settings.tenants, settings.etcd) = (state.tenants.clone(), state.etcd.clone());
    (settings.max_peer_count, settings.level) = (state.max_peer_count, state.level);
    let crc = crc::Crc::<u64>::new(&crc::CRC_64_XZ);
    format!("{:016x}", crc.checksum(&settings.to_record().encode_to_vec()))
}
