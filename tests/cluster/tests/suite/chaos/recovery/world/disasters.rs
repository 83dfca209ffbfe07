//! Loses the primary's PD, or most of its replicas, and recovers them as docs/operate/recover.md describes.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use proto::metapb::PeerRole;

use super::execute::{Expect, On, Operator};
use super::{WRITES_PER_STEP, World};
use crate::chaos::recovery::site::Site;
use crate::chaos::recovery::step::{Step, Variant};
use crate::chaos::recovery::term::{Change, Origin};
use crate::chaos::recovery::{KINDS, pause, retry, wait};
use history::timeline::{Visibility, Window};

const REPLICAS: usize = 3;
/// Enough for the followers to receive some of them.
const WRITES_LOST: u64 = 12;
/// PD removes a store only after 20 s without a heartbeat.
const STORE_TIMEOUT: Duration = Duration::from_secs(21);

impl World {
    /// The writer keeps running, and no data may change.
    pub(super) fn recover_pd(&mut self, step: Step) -> Result<()> {
        let term = self.term();
        // A rebuilt PD skips the timestamps after the latest commit.
        let from = term.now()?;
        self.writer.wait_for(WRITES_PER_STEP)?;
        self.primary.node().kill();
        let dir = self.primary.node().data_dir().display().to_string();
        if step.variant == Variant::FoundPd {
            std::fs::remove_dir_all(format!("{dir}/pd"))?;
            let line = format!("offline found-pd {dir} --yes");
            self.execute(On::Primary, &line, Expect::Success, Some("already holds PD data"))?;
        } else {
            self.execute(
                On::Primary,
                &format!("offline unsafe-recover-pd {dir} --yes"),
                Expect::Success,
                None,
            )?;
        }
        self.primary.restart()?;
        self.on_break("", Window::new(from, term.now()?));
        Ok(())
    }

    /// Adds two stores, lets only them acknowledge some writes, and loses them. Each key may return to any of its values since.
    pub(super) fn recover_regions(&mut self, step: Step) -> Result<()> {
        let term = self.term();
        let lost = add_stores(&mut self.primary)?;
        let replicated = term.now()?;
        // The comparison waits until every replica has caught up.
        self.primary.run_until_success("region --compare")?;
        self.note(&format!("stop the first store, which has the writes up to {replicated}"));
        self.primary.node().kill();
        self.primary.node().try_start_with(&["--role", "pd"])?;
        self.writer.wait_for(WRITES_LOST)?;
        term.pause_writer();
        let from = term.now()?;
        self.note(&format!("lose the stores {lost:?} at {from}"));
        for node in self.primary.cluster.nodes.iter_mut().rev().take(REPLICAS - 1) {
            node.check_alive()?;
            node.kill();
            node.wipe();
        }
        self.primary.node().kill();
        self.recover_from_survivor(step, &lost)?;
        term.reserve("")?;
        let change = Change {
            author: "an unsafe recovery",
            prefix: "",
            visibility: Visibility::PerKey,
            window: Window::new(from, term.now()?),
        };
        let origin = Origin {
            is_torn: true,
            ..Origin::new(&term, Window::new(replicated, from))
        };
        term.adopt(&KINDS, &change, &origin)?;
        self.on_break("", Window::up_to(change.window.to));
        Ok(())
    }

    fn recover_from_survivor(&mut self, step: Step, lost: &[String]) -> Result<()> {
        let line = format!("unsafe-recover --lost-stores {} --yes", lost.join(","));
        if step.variant == Variant::RecoverOffline {
            let dir = self.primary.node().data_dir().display().to_string();
            self.execute(On::Primary, &format!("offline {line} {dir}"), Expect::Success, None)?;
        }
        self.primary.restart()?;
        pause(STORE_TIMEOUT);
        if step.variant == Variant::RecoverOnline {
            return self.execute(On::Primary, &line, Expect::Success, None).map(drop);
        }
        lost.iter()
            .try_for_each(|id| self.primary.run_until_success(&format!("store remove {id} --yes")))
    }
}

/// Returns the IDs of the new stores, once every region has a voter on each.
fn add_stores(site: &mut Site) -> Result<Vec<String>> {
    for _ in 1..REPLICAS {
        site.cluster.add_store();
    }
    let first = site.node().addr.to_string();
    let pd = site.clients.txn.pd();
    retry("every region has three voters", || {
        let stores = wait(pd.stores(true))?;
        ensure!(stores.len() == REPLICAS, "the stores are {stores:?}");
        for found in wait(pd.scan_regions(Bytes::new(), Bytes::new(), 0))? {
            let region = found.region.unwrap_or_default();
            let are_voters = region.peers.iter().all(|peer| peer.role() == PeerRole::Voter);
            ensure!(region.peers.len() == REPLICAS && are_voters, "{region:?}");
        }
        let added = stores.iter().filter(|store| store.address != first);
        Ok(added.map(|store| store.id.to_string()).collect())
    })
}
