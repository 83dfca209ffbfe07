//! [`Directory`]: the stores and PD members of the cluster, which a [`Follower`] keeps current.
//!
//! Lookups never wait for PD. While it has no leader, the last known stores stay in use.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use base::ClusterId;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use net::addr::strip_scheme;
use proto::metapb::Store;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{GetAllStoresRequest, GetMembersRequest, GetMembersResponse, GetRegionByIdRequest, Member, RequestHeader};
use tls::Dialer;
use tokio::sync::{Notify, watch};
use tonic::Status;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

use crate::Options;
use crate::call::PD_FORWARDED_HOST;
use crate::node::{Failure, LocalStore, Node};

/// The longest time between two refreshes, and that time while PD has no leader.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
const SEARCH_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time between two refreshes, however often requests fail.
const REFRESH_PAUSE: Duration = Duration::from_millis(50);
/// How long a search for the leader waits for other members after a follower has responded.
const LEADER_TIMEOUT: Duration = Duration::from_millis(300);
const PD_TIMEOUT: Duration = Duration::from_secs(2);
/// The smallest share of a store in the memory of waiting requests.
const QUEUE_BYTES_MIN: usize = 4 << 20;
/// Requests whose hashes collide share a turn, which at worst makes a client repeat them.
const TURNS: usize = 4096;

/// The cluster at one refresh.
pub struct View {
    pub stores: BTreeMap<u64, Arc<Node>>,
    /// The stores and the PD members, by address.
    nodes: BTreeMap<String, Arc<Node>>,
    /// PD's leader. While there is none or it is down, it is a member that responds.
    pub pd: Arc<Node>,
    /// False in that case.
    pub is_pd_leading: bool,
    /// True if `pd` is a follower that has delivered a response from the leader.
    pub is_pd_relaying: bool,
    /// For the entry port's own calls to `pd`. Absent before the first refresh.
    channel: Option<Channel>,
}

pub struct Directory {
    cluster: ClusterId,
    view: watch::Receiver<Arc<View>>,
    doubt: Arc<Notify>,
    /// Whether PD's leader has responded at the last refresh.
    is_current: Arc<AtomicBool>,
    turns: Vec<AtomicUsize>,
    hasher: RandomState,
}

/// The task that asks PD.
pub struct Follower {
    cluster: ClusterId,
    dialer: Dialer,
    local: Option<LocalStore>,
    memory_bytes: usize,
    /// The configured addresses are never dropped, because they may be names that outlive all members.
    seeds: BTreeSet<String>,
    members: BTreeSet<String>,
    stores: Vec<Store>,
    channels: BTreeMap<String, Channel>,
    view: watch::Sender<Arc<View>>,
    doubt: Arc<Notify>,
    is_current: Arc<AtomicBool>,
}

impl Directory {
    pub fn new(options: &Options) -> (Directory, Follower) {
        let seeds: BTreeSet<String> = options.members.iter().map(|url| strip_scheme(url).to_owned()).collect();
        let first = options.members.first().expect("a node knows a PD member");
        let (sender, view) = watch::channel(Arc::new(View {
            stores: BTreeMap::new(),
            nodes: BTreeMap::new(),
            pd: Node::new(strip_scheme(first), None, &options.dialer),
            is_pd_leading: false,
            is_pd_relaying: false,
            channel: None,
        }));
        let directory = Directory {
            cluster: options.cluster,
            view,
            doubt: Arc::default(),
            is_current: Arc::default(),
            turns: (0..TURNS).map(|_| AtomicUsize::new(0)).collect(),
            hasher: RandomState::new(),
        };
        let follower = Follower {
            cluster: options.cluster,
            dialer: options.dialer.clone(),
            local: options.local.clone(),
            memory_bytes: options.memory_bytes,
            seeds,
            members: BTreeSet::new(),
            stores: Vec::new(),
            channels: BTreeMap::new(),
            view: sender,
            doubt: directory.doubt.clone(),
            is_current: directory.is_current.clone(),
        };
        (directory, follower)
    }

    pub fn view(&self) -> Arc<View> {
        self.view.borrow().clone()
    }

    /// Returns true if the last refresh has failed, or a store is down.
    pub fn has_trouble(&self) -> bool {
        !self.is_current.load(Ordering::Relaxed) || self.view.borrow().stores.values().any(|store| store.is_down())
    }

    /// Asks the PD member of `view` now. Only a leader, or a member that reaches it, lists the stores.
    pub async fn list_stores(&self, view: &View) -> Option<Vec<Store>> {
        ask_for_stores(view.channel.clone()?, self.cluster).await
    }

    /// Requests a refresh.
    pub fn doubt(&self) {
        self.doubt.notify_one();
    }

    /// Requests a refresh, and waits for a limited time until the view satisfies `is_usable`. Returns the latest view.
    pub async fn refreshed(&self, is_usable: impl Fn(&View) -> bool) -> Arc<View> {
        self.doubt();
        let mut views = self.view.clone();
        let usable = async { views.wait_for(|view| is_usable(view)).await.is_ok() };
        let _in_time = tokio::time::timeout(PD_TIMEOUT, usable).await;
        self.view()
    }

    /// Completes when requests for PD no longer go to `member`.
    pub async fn pd_replaced(&self, member: &Node) {
        let mut views = self.view.clone();
        drop(views.wait_for(|view| view.pd.address != member.address).await);
    }

    pub fn store(&self, id: u64) -> Result<Arc<Node>, Failure> {
        let found = self.view.borrow().stores.get(&id).cloned();
        // It may be new, or have moved.
        if found.as_ref().is_none_or(|node| node.is_down()) {
            self.doubt();
        }
        found.ok_or_else(|| Failure::Unreachable(format!("the entry port does not know store {id}")))
    }

    /// Returns the store or PD member with this address. The entry port connects to nothing else.
    pub async fn node(&self, address: &str) -> Result<Arc<Node>, Failure> {
        let mut view = self.view();
        if !view.nodes.contains_key(address) {
            view = self.refreshed(|view| view.nodes.contains_key(address)).await;
        }
        let unknown = || Failure::Unreachable(format!("no node of this cluster has the address {address:?}"));
        view.nodes.get(address).cloned().ok_or_else(unknown)
    }

    /// Returns the ID of the store with this address, or zero.
    pub fn store_at(&self, address: &str) -> u64 {
        let view = self.view();
        view.stores
            .iter()
            .find(|(_, node)| node.address == address)
            .map_or(0, |(id, _)| *id)
    }

    /// Returns the ID of another store each time that it is called with the same `request`, or zero if all are down.
    pub fn store_in_turn(&self, request: impl Hash) -> u64 {
        let view = self.view();
        let up = view.stores.iter().filter(|(_, node)| !node.is_down());
        let up: Vec<u64> = up.map(|(id, _)| *id).collect();
        // The hash differs between processes, so entry ports behind one load balancer do not all start at the same store.
        let slot = self.hasher.hash_one(request) as usize % TURNS;
        let turn = self.turns[slot].fetch_add(1, Ordering::Relaxed).wrapping_add(slot);
        turn.checked_rem(up.len()).map_or(0, |index| up[index])
    }

    /// Asks PD for the stores of a region. The leader's comes first. The result is empty if PD does not know the region.
    pub async fn replicas(&self, region_id: u64) -> Result<Vec<u64>, Status> {
        let channel = self.view().channel.clone();
        let mut client = PdClient::new(channel.ok_or_else(|| Status::unavailable("the entry port has not reached PD yet"))?);
        let request = GetRegionByIdRequest {
            header: header(self.cluster),
            region_id,
            need_buckets: false,
        };
        let Ok(Ok(found)) = tokio::time::timeout(PD_TIMEOUT, client.get_region_by_id(for_leader(request))).await else {
            self.doubt();
            return Err(Status::unavailable("the entry port cannot reach PD's leader"));
        };
        let found = found.into_inner();
        let (leader, peers) = (found.leader.unwrap_or_default(), found.region.unwrap_or_default().peers);
        let mut stores: Vec<u64> = peers.iter().map(|peer| peer.store_id).collect();
        stores.sort_by_key(|store| *store != leader.store_id);
        Ok(stores)
    }
}

impl Follower {
    pub async fn run(mut self) {
        loop {
            let has_leader = self.refresh().await;
            self.is_current.store(has_leader, Ordering::Relaxed);
            tokio::time::sleep(REFRESH_PAUSE).await;
            let interval = if has_leader { REFRESH_INTERVAL } else { SEARCH_INTERVAL };
            let _is_due = tokio::time::timeout(interval, self.doubt.notified()).await;
        }
    }

    /// Returns true if PD's leader has responded.
    async fn refresh(&mut self) -> bool {
        self.connect_to_members();
        let Some((address, response)) = self.find_leader().await else {
            return false;
        };
        if !response.members.is_empty() {
            self.members = response.members.iter().filter_map(address_of).map(str::to_owned).collect();
        }
        // A leader that is only slow keeps its requests, which a follower would reject.
        let leader = response.leader.as_ref().and_then(address_of);
        if let Some(leader) = leader.filter(|leader| *leader != address.as_str() && !self.is_down(leader)) {
            self.publish(leader, true, false);
            return false;
        }
        let listed = ask_for_stores(self.channels[&address].clone(), self.cluster).await;
        let has_leader = listed.is_some();
        if let Some(listed) = listed {
            self.stores = listed;
        }
        let is_leading = leader == Some(address.as_str());
        self.publish(&address, is_leading, has_leader && !is_leading);
        has_leader
    }

    fn is_down(&self, address: &str) -> bool {
        self.view.borrow().nodes.get(address).is_some_and(|node| node.is_down())
    }

    fn connect_to_members(&mut self) {
        let mut old = std::mem::take(&mut self.channels);
        for address in self.seeds.union(&self.members) {
            let Ok(endpoint) = self.dialer.endpoint(address) else {
                continue;
            };
            let endpoint = endpoint
                .tcp_nodelay(true)
                .connect_timeout(PD_TIMEOUT)
                .http2_keep_alive_interval(PD_TIMEOUT)
                .keep_alive_timeout(PD_TIMEOUT);
            let channel = old.remove(address).unwrap_or_else(|| self.dialer.connect_lazy(endpoint));
            self.channels.insert(address.clone(), channel);
        }
    }

    /// Returns the address and the response of the member that names itself as the leader, or else of the best
    /// follower: one that knows a leader, and preferably the one that relays now.
    async fn find_leader(&self) -> Option<(String, GetMembersResponse)> {
        let mut responses = FuturesUnordered::new();
        for (address, channel) in &self.channels {
            responses.push(ask_for_members(address.clone(), channel.clone(), self.cluster));
        }
        let view = self.view.borrow().clone();
        // The current member comes last if it has failed to relay.
        let rank = |(address, response): &(String, GetMembersResponse)| {
            (
                response.leader.is_some(),
                (*address == view.pd.address) == view.is_pd_relaying,
            )
        };
        let (mut best, mut timeout) = (None, PD_TIMEOUT);
        while let Ok(Some(response)) = tokio::time::timeout(timeout, responses.next()).await {
            let Some((address, response)) = response else { continue };
            if response.leader.as_ref().and_then(address_of) == Some(address.as_str()) {
                return Some((address, response));
            }
            best = [(address, response)].into_iter().chain(best).max_by_key(rank);
            timeout = LEADER_TIMEOUT;
        }
        best
    }

    /// Keeps the nodes that have not changed, with their state.
    fn publish(&self, pd: &str, is_pd_leading: bool, is_pd_relaying: bool) {
        let old = self.view.borrow().clone();
        let node = |address: &str, local: Option<&LocalStore>| match old.nodes.get(address) {
            Some(node) if node.local.is_some() == local.is_some() => node.clone(),
            _ => Node::new(address, local.cloned(), &self.dialer),
        };
        let (mut stores, mut nodes) = (BTreeMap::new(), BTreeMap::new());
        for address in self.members.iter().map(String::as_str).chain([pd]) {
            nodes.insert(address.to_owned(), node(address, None));
        }
        let pd = nodes[pd].clone();
        for store in &self.stores {
            let node = node(&store.address, self.local.as_ref().filter(|local| local.id.0 == store.id));
            node.set_queue_limit((self.memory_bytes / self.stores.len()).max(QUEUE_BYTES_MIN));
            nodes.insert(store.address.clone(), node.clone());
            stores.insert(store.id, node);
        }
        let channel = self.channels.get(&pd.address).cloned();
        self.view.send_replace(Arc::new(View {
            stores,
            nodes,
            pd,
            is_pd_leading,
            is_pd_relaying,
            channel,
        }));
    }
}

/// Returns `None` unless a member of `cluster` responds. Another cluster may have taken over an address.
async fn ask_for_members(address: String, channel: Channel, cluster: ClusterId) -> Option<(String, GetMembersResponse)> {
    let mut client = PdClient::new(channel);
    let response = client.get_members(GetMembersRequest::default()).await.ok()?.into_inner();
    (response.header.as_ref()?.cluster_id == cluster.0).then_some((address, response))
}

async fn ask_for_stores(channel: Channel, cluster: ClusterId) -> Option<Vec<Store>> {
    let request = GetAllStoresRequest {
        header: header(cluster),
        exclude_tombstone_stores: true,
    };
    let mut client = PdClient::new(channel);
    let listed = tokio::time::timeout(PD_TIMEOUT, client.get_all_stores(for_leader(request))).await;
    let listed = listed.ok()?.ok()?.into_inner();
    listed.header?.error.is_none().then_some(listed.stores)
}

/// Returns a request that a follower passes on. It ignores the header's value.
fn for_leader<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request
        .metadata_mut()
        .insert(PD_FORWARDED_HOST, MetadataValue::from_static(""));
    request
}

fn address_of(member: &Member) -> Option<&str> {
    member.client_urls.first().map(|url| strip_scheme(url))
}

fn header(cluster: ClusterId) -> Option<RequestHeader> {
    Some(RequestHeader {
        cluster_id: cluster.0,
        caller_component: proto::CLIENT_COMPONENT.to_owned(),
        ..RequestHeader::default()
    })
}
