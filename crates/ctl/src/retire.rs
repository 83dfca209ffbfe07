//! The cluster's side of `ferrite bundle retire`. It combines `store drain`, `member remove` and `certificates revoke`.
//!
//! A store is drained even if it is down, so that it may still return until each of its replicas has a replacement. It is then
//! removed as lost, or at once if PD has no place for them. `safe-to-stop` must first find that every region has a quorum without it.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::{MonoTime, WallTime};
use client::{Api, ClientOptions, Profile, RawClient};
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_tenant::Revocation;
use proto::metapb::{Store, StoreState};
use proto::pdpb::Member;
use recovery::Cluster;

use crate::{member, safe_to_stop, schedule};

/// The timeout of each step but the drain. It exceeds the time after which PD considers a store down.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_PAUSE: Duration = Duration::from_secs(1);
/// Identifies PD's rejection of a drain for which the other stores do not suffice.
const NO_PLACE: &str = "could not finish";

struct Removal<'a> {
    client: RawClient,
    probes: dashboard::Client,
    host: &'a str,
}

/// PD's voting members.
#[derive(Clone, Copy, Default)]
struct Voters {
    up: usize,
    all: usize,
}

/// Removes what is left of the host's store and PD member. Returns when the cluster needs neither.
pub async fn remove_host(profile: &Profile, host: &str) -> Result<()> {
    let started = async {
        let removal = Removal::connect(profile, host).await?;
        let member = removal.removable_member().await?;
        let store = removal.start_store_removal().await?;
        anyhow::Ok((removal, member, store))
    };
    let (removal, member, store) = started.await.with_context(|| format!("{host} was not retired"))?;
    let finished = removal.finish(member, store).await;
    finished.with_context(|| format!("the retirement of {host} is unfinished; repeat the command"))
}

/// Revokes the host's certificates that were issued before `cutoff`. Fails unless every node has confirmed that.
pub async fn revoke_host(profile: &Profile, host: &str, cutoff: WallTime) -> Result<()> {
    let cluster = Cluster::connect(&endpoints(profile, host), options(profile)).await?;
    let revocation = Revocation::of_name(host, cutoff.0);
    let unconfirmed = recovery::access::revoke(&cluster, vec![revocation], false).await?;
    ensure!(
        unconfirmed.is_empty(),
        "{} did not confirm the revocation; start or retire each of them",
        unconfirmed.join(", ")
    );
    eprintln!("revoked the certificates of {host} in cluster {}", cluster.id());
    Ok(())
}

impl<'a> Removal<'a> {
    async fn connect(profile: &Profile, host: &'a str) -> Result<Removal<'a>> {
        let endpoints = endpoints(profile, host);
        let client = RawClient::connect(&endpoints, options(profile)).await?;
        let probes = dashboard::Client::new(client.pd().dialer().clone());
        Ok(Removal { client, probes, host })
    }

    /// Returns the host's PD member, if it has one. Fails if PD needs it.
    async fn removable_member(&self) -> Result<Option<Member>> {
        let members = self.client.pd().members().await?.members;
        let is_own = |member: &&Member| member.client_urls.iter().any(|url| is_on(self.host, url));
        let Some(own) = members.iter().find(is_own) else {
            return Ok(None);
        };
        let learners = member::learners(&self.client).await?;
        let (mut before, mut after) = (Voters::default(), Voters::default());
        for voter in members.iter().filter(|member| !learners.contains(&member.member_id)) {
            let is_up = self.is_ready(voter.client_urls.first().map_or("", String::as_str)).await;
            before.add(is_up);
            if voter != own {
                after.add(is_up);
            }
        }
        ensure!(
            before.may_shrink_to(after),
            "PD would have only {} of {} members up, which survives no failure; first start or retire those that are down, or add \
             one with `ferrite bundle create --pd-member HOST`",
            after.up,
            after.all
        );
        Ok(Some(own.clone()))
    }

    /// Returns the ID of the host's store, if it still had one.
    async fn start_store_removal(&self) -> Result<Option<u64>> {
        let mut stores = self.client.pd().stores(true).await?;
        let is_labeled = |store: &&Store| {
            store
                .labels
                .iter()
                .any(|label| label.key == "host" && label.value == self.host)
        };
        if let Some(Store { id, address, .. }) = stores
            .iter()
            .filter(is_labeled)
            .find(|store| !is_on(self.host, &store.address))
        {
            bail!("its store {id} advertises another name, {address}; first follow docs/operate/remove-store.md");
        }
        stores.retain(|store| is_on(self.host, &store.address));
        ensure!(
            stores.len() <= 1,
            "it has {} stores; drain each with `ferrite ctl store drain`",
            stores.len()
        );
        let Some(store) = stores.pop() else { return Ok(None) };
        let deadline = MonoTime::now() + TIMEOUT;
        loop {
            let is_down = !self.is_ready(&store.address).await;
            if is_down {
                self.check_dispensable(store.id).await?;
            }
            match schedule::change(&self.client, Kind::DrainStore(store.id), TIMEOUT).await {
                Ok(_) => {
                    eprintln!("draining store {}; `ferrite ctl status` shows the time left", store.id);
                    return Ok(Some(store.id));
                }
                Err(error) if is_down && error.to_string().contains(NO_PLACE) => {}
                Err(error) => return Err(error),
            }
            match schedule::change(&self.client, Kind::LoseStore(store.id), TIMEOUT).await {
                Ok(_) => {
                    eprintln!(
                        "warning: the regions of store {} lack a replica until you add a host",
                        store.id
                    );
                    return Ok(Some(store.id));
                }
                Err(error) if MonoTime::now() >= deadline => return Err(error),
                // PD has heard from the store too recently.
                Err(_) => tokio::time::sleep(POLL_PAUSE).await,
            }
        }
    }

    /// The member goes first, while its check is recent.
    async fn finish(&self, member: Option<Member>, store: Option<u64>) -> Result<()> {
        if let Some(member) = member {
            member::remove(&self.client, &member, MonoTime::now() + TIMEOUT).await?;
            eprintln!("removed PD member {}", member.name);
        }
        let Some(id) = store else {
            eprintln!("the cluster has no store on {}", self.host);
            return Ok(());
        };
        while let Some(store) = self.client.pd().stores(true).await?.iter().find(|store| store.id == id) {
            ensure!(store.state() != StoreState::Up, "the drain of store {id} was canceled");
            tokio::time::sleep(POLL_PAUSE).await;
        }
        eprintln!("removed store {id}");
        Ok(())
    }

    /// A node whose certificate was revoked still responds, but is not ready.
    async fn is_ready(&self, url: &str) -> bool {
        let state = self.probes.node_state(net::addr::strip_scheme(url)).await;
        state.is_ok_and(|state| state.obstacles.is_empty())
    }

    async fn check_dispensable(&self, store: u64) -> Result<()> {
        let reasons = safe_to_stop::reasons(&self.client, &self.probes, &store.to_string(), None).await?;
        let reasons = reasons.unwrap_or_default().join("; ");
        ensure!(
            reasons.is_empty(),
            "store {store} is down, and still needed: {reasons}; see docs/operate/recover.md"
        );
        Ok(())
    }
}

impl Voters {
    fn add(&mut self, is_up: bool) {
        self.up += usize::from(is_up);
        self.all += 1;
    }

    /// The further members that may fail. `None` without a majority.
    fn spare(self) -> Option<usize> {
        self.up.checked_sub(self.all / 2 + 1)
    }

    /// A majority must remain. So must a spare member, if there is one now.
    fn may_shrink_to(self, after: Voters) -> bool {
        after.spare() >= Some(self.spare().unwrap_or(0).min(1))
    }
}

fn is_on(host: &str, url: &str) -> bool {
    let address = net::addr::strip_scheme(url).rsplit_once(':');
    address.is_some_and(|(name, _)| name.trim_matches(['[', ']']).eq_ignore_ascii_case(host))
}

/// Avoids the host, which may hang and is about to leave.
fn endpoints<'a>(profile: &'a Profile, host: &str) -> Vec<&'a str> {
    let (own, others): (Vec<_>, Vec<_>) = profile.endpoints.iter().map(String::as_str).partition(|url| is_on(host, url));
    if others.is_empty() { own } else { others }
}

fn options(profile: &Profile) -> ClientOptions {
    ClientOptions {
        api: Api::V1,
        deadline: TIMEOUT,
        ..profile.options()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pd_keeps_its_majority_and_its_last_spare_member() {
        let may_lose = |is_up: bool, up: usize, all: usize| {
            Voters { up, all }.may_shrink_to(Voters {
                up: up - usize::from(is_up),
                all: all - 1,
            })
        };
        for (up, all) in [(1, 1), (2, 3), (3, 3), (3, 5), (4, 5)] {
            assert!(!may_lose(true, up, all), "{up} of {all}");
        }
        assert!(may_lose(true, 2, 2) && may_lose(true, 4, 4) && may_lose(true, 5, 5));
        assert!(may_lose(false, 2, 3) && may_lose(false, 3, 4) && may_lose(false, 3, 5));
    }

    #[test]
    fn a_host_matches_only_its_own_addresses() {
        assert!(is_on("db-1", "https://DB-1:2379") && is_on("fd00::4", "[fd00::4]:20160"));
        assert!(!is_on("db-1", "db-10:2379") && !is_on("db-1", "db-1.east:2379"));
    }
}
