//! Decides whether the entry node is cut off from its cluster, so that its clients are better served by another one.
//!
//! A failure that all nodes share is no reason to send clients away. For example, raw clients keep working while PD has no leader,
//! and an operator needs PD after most stores are lost. The node is therefore cut off only in these cases:
//!
//! - It reaches neither PD's leader nor a majority of the stores. It cannot know whether the others work.
//! - It does not reach PD's leader, but another store's node is ready, and so does.
//! - It reaches PD's leader, which hears from more stores that this node cannot reach than it can.
//!
//! PD's leader also counts as reached through another member.
//!
//! While the directory is current and no node is down, this sends no requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use futures::future::{join, join_all};
use tracing::{info, warn};

use crate::call::Shared;
use crate::directory::View;
use crate::links::Links;
use crate::node::Node;

/// The error message for the clients of such a node.
pub const CUT_OFF: &str = "this entry node is cut off from the cluster, or most nodes are down: try another entry port";

const INTERVAL: Duration = Duration::from_millis(500);
/// How long the signs must last. It exceeds the time in which the port notices that a node is back.
const PATIENCE: Duration = Duration::from_secs(3);
/// Longer, because the other nodes stay ready for 7 s after PD has lost its leader.
const PATIENCE_WITH_PD: Duration = Duration::from_secs(10);
/// A store counts as alive for this long after a heartbeat, which it sends every 10 s.
const HEARTBEAT_LIFETIME: Duration = Duration::from_secs(20);

/// What the node has found in one round.
pub enum Survey {
    /// Nothing suggests that the node is cut off.
    Fine,
    WithoutPd {
        reached: usize,
        stores: usize,
        is_any_ready: bool,
    },
    /// `missed` stores are alive, but down for this node.
    WithPd { reached: usize, missed: usize },
}

/// Turns surveys into the verdict.
#[derive(Default)]
pub struct Judge {
    suspect_since: Option<MonoTime>,
}

/// The heartbeats that one PD leader has received from the stores that are down for this node.
#[derive(Default)]
pub struct Heartbeats {
    leader: String,
    /// By store ID: the time of the last heartbeat on PD's clock, and when this node saw that change.
    stores: BTreeMap<u64, (i64, Option<MonoTime>)>,
}

/// Lives as long as the trouble that it examines.
#[derive(Default)]
struct Surveyor {
    links: Links,
    heartbeats: Heartbeats,
}

/// Keeps [`Shared::is_cut_off`] current.
pub async fn watch(shared: Arc<Shared>) {
    let (mut judge, mut surveyor) = (Judge::default(), Surveyor::default());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let survey = if shared.directory.has_trouble() {
            surveyor.survey(&shared).await
        } else {
            surveyor = Surveyor::default();
            Survey::Fine
        };
        let is_cut_off = judge.is_cut_off(MonoTime::now(), &survey);
        let has_changed = shared
            .is_cut_off
            .send_if_modified(|old| std::mem::replace(old, is_cut_off) != is_cut_off);
        match (has_changed, is_cut_off) {
            (true, true) => warn!("the entry port is cut off from the cluster, and closes its connections"),
            (true, false) => info!("the entry port is no longer cut off"),
            (false, _) => {}
        }
    }
}

impl Judge {
    pub fn is_cut_off(&mut self, now: MonoTime, survey: &Survey) -> bool {
        let patience = match *survey {
            Survey::WithoutPd { reached, stores, .. } if 2 * reached <= stores => PATIENCE,
            Survey::WithoutPd { is_any_ready: true, .. } => PATIENCE_WITH_PD,
            Survey::WithPd { reached, missed } if missed > reached => PATIENCE,
            _ => {
                self.suspect_since = None;
                return false;
            }
        };
        now.since(*self.suspect_since.get_or_insert(now)) >= patience
    }
}

impl Heartbeats {
    /// Takes the ID and the last heartbeat of each store that is down, and returns how many of them are alive.
    pub fn count_alive(&mut self, now: MonoTime, leader: &str, down: &[(u64, i64)]) -> usize {
        let mut known = std::mem::take(&mut self.stores);
        // A new leader reports the time of its election for a store that has sent it no heartbeat.
        if self.leader != leader {
            leader.clone_into(&mut self.leader);
            known.clear();
        }
        for &(id, heartbeat) in down {
            let changed = known
                .get(&id)
                .and_then(|&(old, changed)| if old == heartbeat { changed } else { Some(now) });
            self.stores.insert(id, (heartbeat, changed));
        }
        let changes = self.stores.values().filter_map(|(_, changed)| *changed);
        changes.filter(|changed| now.since(*changed) < HEARTBEAT_LIFETIME).count()
    }
}

impl Surveyor {
    async fn survey(&mut self, shared: &Shared) -> Survey {
        let view = shared.directory.view();
        let (listed, pd) = join(shared.directory.list_stores(&view), self.is_ready(&view.pd)).await;
        let Some(listed) = listed else {
            self.heartbeats = Heartbeats::default();
            // A leader that responds at all is only slow, and is so for every node.
            if pd.is_some() && view.is_pd_leading {
                return Survey::Fine;
            }
            let (reached, is_any_ready) = self.ask_stores(&view).await;
            let stores = view.stores.len();
            return Survey::WithoutPd {
                reached,
                stores,
                is_any_ready,
            };
        };
        let down = listed
            .iter()
            .filter(|store| view.stores.get(&store.id).is_some_and(|node| node.is_down()));
        let down: Vec<_> = down.map(|store| (store.id, store.last_heartbeat)).collect();
        match self.heartbeats.count_alive(MonoTime::now(), &view.pd.address, &down) {
            0 => Survey::Fine,
            missed => Survey::WithPd {
                reached: self.ask_stores(&view).await.0,
                missed,
            },
        }
    }

    /// Returns how many stores respond, including the local one, and whether any other is ready.
    async fn ask_stores(&self, view: &View) -> (usize, bool) {
        let mut asked = Vec::new();
        for store in view.stores.values().filter(|store| store.local.is_none()) {
            asked.push(self.is_ready(store));
        }
        let answers = join_all(asked).await;
        let down = view.stores.values().filter(|store| store.is_down()).count();
        (view.stores.len() - down, answers.contains(&Some(true)))
    }

    /// Returns `None` without a response. A node that fails is then marked as down.
    async fn is_ready(&self, node: &Arc<Node>) -> Option<bool> {
        node.is_ready(self.links.get(node).await.ok()?).await
    }
}
