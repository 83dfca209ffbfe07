//! Decides whether a PD member can start, and how, without changing its directory.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::{ClusterId, ClusterLevel};
use kv_server::disk::fingerprint::Fingerprint;
use net::listen;
use net::security::Security;
use pd::log::Stored;
use pd::log::file::{self, FileLog};
use pd::{Handle, MemberId, State};
use pd_server::peers::Peers;
use pd_server::peers::relocate::Plan;
use proto::ferrite_pd::Member;

use super::{bootstrap_mode, copy, earlier_cluster, floor, initial_identity, initial_log, relocate, serve_peers};
use crate::config::{Config, strip_scheme};
use crate::encryption::Encryption;
use crate::failure::Failure;
use crate::node::{advertised_address, blocking, checked, newcomer, random_id};

/// The sockets of a member, bound but not yet serving.
pub struct PdPorts {
    pub(in crate::node) client: TcpListener,
    /// Set if other members use a port of their own.
    pub(super) peer: Option<TcpListener>,
}

/// A member that has not started yet, and that nothing in its directory or configuration prevents from starting.
pub struct PreparedPd {
    pub(super) dir: PathBuf,
    pub(super) ports: PdPorts,
    pub(super) address: String,
    pub(super) peer_address: String,
    /// With the configured name and addresses. The ID of a new member is provisional.
    pub(super) me: Member,
    /// `None` unless the member has a new address.
    pub(super) plan: Option<Plan>,
    /// `None` unless its directory is a copy that continues in the same group.
    pub(super) copy: Option<copy::Findings>,
    /// The result of its whole log.
    state: State,
}

impl PdPorts {
    /// Adds the port for other members to `client`, if one is configured.
    pub fn bind(config: &Config, client: TcpListener) -> Result<PdPorts, listen::BindError> {
        let addr = Some(&config.pd.peer_addr).filter(|addr| !addr.is_empty());
        let peer = addr.map(|addr| listen::bind(checked(addr), "--peer-urls or pd.peer-addr"));
        Ok(PdPorts {
            client,
            peer: peer.transpose()?,
        })
    }

    fn for_peers(&self) -> &TcpListener {
        self.peer.as_ref().unwrap_or(&self.client)
    }
}

impl PreparedPd {
    /// Inspects `dir`, which need not exist. Waits for the other members if this one has moved, is a copy, has lost its data, or
    /// has data below the floor. `own_store` is the address of the store in the same process.
    pub async fn new(
        config: &Config,
        security: &Security,
        dir: &Path,
        ports: PdPorts,
        own_store: Option<&str>,
        encryption: &Arc<Encryption>,
    ) -> anyhow::Result<PreparedPd> {
        let address = advertised_address(&config.pd.advertise_addr, ports.client.local_addr()?);
        let peer_address = match &ports.peer {
            Some(port) => advertised_address(&config.pd.advertise_peer_addr, port.local_addr()?),
            None => address.clone(),
        };
        let stored = peek(dir, encryption).await?;
        let mut state = pd::recovery::state(&stored)?;
        if state.cluster.is_some() {
            security.tenants.assume(&state.tenants);
        }
        let me = Member {
            id: stored.identity.member.0,
            name: config.pd.member_name(&peer_address),
            peer_urls: vec![security.dialer.url(&peer_address)],
            client_urls: vec![security.dialer.url(&address)],
            ..Member::default()
        };
        let plan = relocate::plan(config, security, dir, (&stored, &state), ports.for_peers(), &me).await?;
        if plan == Some(Plan::Found) {
            state.unconfirmed_stores = state.stores.keys().copied().collect();
        }
        kv_server::tasks::tenants::check_can_enforce(&security.tenants)?;
        let identity = initial_identity(config, &stored);
        if !state.cluster.is_some() && earlier_cluster(config, dir, encryption).await?.is_none() {
            newcomer::check_founder(config)?;
        }
        // A member that leaves its group after a move has no peers there, and the new group's members are checked when it joins.
        if state.cluster.is_some() && state.level < ClusterLevel::OLDEST && plan.is_none_or(|plan| plan == Plan::Stay) {
            let waiter = floor::Waiter {
                me: &me,
                group: identity.group,
                state: &state,
                own_store,
            };
            let handle = Handle::not_started(identity.member);
            let peers = Peers::new(handle.clone(), me.clone(), identity.clone());
            let listener = serve_peers(config, security, ports.for_peers().try_clone()?, &handle, &peers)?;
            let waited = waiter
                .wait(bootstrap_mode(config).urls(&security.dialer), &security.dialer)
                .await;
            listener.stop(config.server.drain.0).await;
            waited.map_err(Failure::TooOld)?;
        }
        let (fingerprint, mut copy) = (Fingerprint::of(dir), None);
        if state.cluster.is_some() && plan.is_none_or(|plan| plan == Plan::Stay) && fingerprint.is_copy()? {
            let handle = Handle::not_started(identity.member);
            let peers = Peers::new(handle.clone(), me.clone(), identity.clone()).with_log(&stored, true);
            let listener = serve_peers(config, security, ports.for_peers().try_clone()?, &handle, &peers)?;
            let found = copy::ask_members(&fingerprint, &me, identity.group, &state, &security.dialer).await;
            listener.stop(config.server.drain.0).await;
            copy = Some(found?);
        }
        if identity.group == 0
            && let Some(cluster) = earlier_cluster(config, dir, encryption).await?
        {
            // Other members that have lost their data too need this one's response to give up.
            let handle = Handle::not_started(identity.member);
            let peers = Peers::new(handle.clone(), me.clone(), identity).with_store_cluster(Some(cluster));
            let listener = serve_peers(config, security, ports.for_peers().try_clone()?, &handle, &peers)?;
            let found = initial_log(config, Some(cluster), &me, &security.dialer).await;
            listener.stop(config.server.drain.0).await;
            found?;
        }
        Ok(PreparedPd {
            dir: dir.to_owned(),
            ports,
            address,
            peer_address,
            me,
            plan,
            copy,
            state,
        })
    }

    /// Returns the cluster that the member's data belongs to, if it has any.
    pub(in crate::node) fn cluster(&self) -> Option<ClusterId> {
        Some(self.state.cluster).filter(|cluster| cluster.0 != 0)
    }

    /// Returns the member's state if no other member can have a newer one.
    pub(in crate::node) fn current_state(&self) -> Option<&State> {
        let is_alone = self.state.members.keys().eq([&MemberId(self.me.id)]);
        let is_current = self.plan.map_or(is_alone, |plan| plan == Plan::Found);
        (is_current && self.cluster().is_some()).then_some(&self.state)
    }

    /// Returns the addresses at which other members of its group may be running.
    pub(in crate::node) fn other_members(&self, config: &Config) -> Vec<String> {
        // After the whole cluster has moved, the old addresses may belong to the cluster that it was copied from.
        let members = self.state.members.values().filter(|_| self.plan != Some(Plan::Rejoin));
        let stored = members
            .filter(|member| member.id != self.me.id)
            .flat_map(|member| member.client_urls.clone());
        let founders = config.pd.founders().into_iter().map(|founder| founder.addr);
        let all = stored.chain(founders).chain(config.pd.join.iter().cloned());
        let mut others: Vec<String> = all.map(|url| strip_scheme(&url).to_owned()).collect();
        others.retain(|other| ![&self.address, &self.peer_address].contains(&other));
        others.sort();
        others.dedup();
        others
    }

    /// Returns true if the member was removed from its group, whose members have the client URLs `listed`.
    pub(in crate::node) fn is_removed(&self, listed: &[String]) -> bool {
        let would_be_listed = self.cluster().is_some() && self.plan.is_none();
        would_be_listed && listed.iter().all(|url| strip_scheme(url) != self.address)
    }
}

async fn peek(dir: &Path, encryption: &Arc<Encryption>) -> anyhow::Result<Stored> {
    let (dir, encryption) = (dir.to_owned(), encryption.clone());
    blocking(move || {
        let keyring = encryption.peek(&dir, file::is_encrypted(&dir))?;
        let stored = FileLog::peek(&dir, MemberId(random_id()), &keyring);
        Ok(stored.map_err(|source| Failure::PdData { dir, source })?)
    })
    .await
}
