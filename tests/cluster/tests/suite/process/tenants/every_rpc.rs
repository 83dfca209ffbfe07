//! Two tenants try every RPC on each other's data: directly, in a batch, and forwarded by another store.

use std::collections::{BTreeMap, BTreeSet};

use base::codec::encode_bytes;
use bytes::{Buf, BufMut, Bytes};
use futures::{StreamExt, stream};
use net::access::TenantRule;
use prost::Message;
use prost::encoding::bytes::encode as encode_field;
use prost_types::{FileDescriptorSet, MethodDescriptorProto};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{LeaseGrantRequest, LeaseLeasesRequest, PutRequest};
use proto::kvrpcpb::*;
use proto::pdpb;
use proto::pdpb::pd_client::PdClient;
use proto::tikvpb::tikv_client::TikvClient;
use test_cluster::{Part, TIMEOUT};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::probes::{self, Expected, Owner, Probe, message};
use super::{NAMES, Secure, keyspace, wait_until};

const BATCH: &str = "/tikvpb.Tikv/BatchCommands";
/// Far beyond the duration of the test.
const LOCK_TTL_MS: u64 = 3_600_000;

/// A way to reach a leader.
struct Route {
    address: String,
    /// The leader's address, if `address` is another store's.
    forwarding: Option<String>,
    is_batched: bool,
}

/// The RPCs, and the field of `BatchCommands` that carries each request type.
struct Schema {
    methods: BTreeMap<String, MethodDescriptorProto>,
    batch_fields: BTreeMap<String, u32>,
}

struct Scene {
    secure: Secure,
    schema: Schema,
    channels: BTreeMap<(&'static str, String), Channel>,
    cluster_id: u64,
    context: Context,
    store_routes: Vec<Route>,
    pd_routes: Vec<Route>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_tenants_are_denied_every_rpc_on_each_others_data() {
    let scene = Scene::start().await;
    let owners = [scene.populate("a", 1024).await, scene.populate("b", 1025).await];
    let waiters = owners.each_ref().map(|owner| scene.keep_waiting(owner));
    let mut probed = BTreeSet::from([BATCH.to_owned()]);
    for (caller, owner) in [(&owners[0], &owners[1]), (&owners[1], &owners[0])] {
        for (probe, routes) in scene.probes(caller, owner) {
            for route in routes {
                scene.check_from_outside(caller, owner, &probe, route).await;
            }
            probed.insert(probe.path);
        }
        scene.check_lists(caller).await;
    }
    for owner in &owners {
        let request = message!(ScanLockRequest {
            context: scene.context(),
            max_version: u64::MAX
        });
        let locks = scene
            .store(owner.name)
            .kv_scan_lock(request)
            .await
            .expect("scan")
            .into_inner()
            .locks;
        let keys: Vec<Bytes> = locks.into_iter().map(|lock| lock.key).collect();
        assert_eq!(keys, [owner.txn_key("lock"), owner.txn_key("lock2")]);
    }
    scene.check_other_rpcs(&probed).await;
    waiters.iter().for_each(tokio::task::JoinHandle::abort);
    scene.check_region_wide_requests(&owners).await;

    // The same requests are allowed on the caller's own data, so each denial above was due to its keys.
    let owner = &owners[0];
    for (probe, routes) in scene.probes(owner, owner) {
        // A feed need not respond at once.
        if !probe.path.starts_with("/cdcpb") {
            let response = scene.send(owner.name, &probe, &routes[routes.len() - 1]).await;
            let is_denied = response.as_ref().is_some_and(is_denial);
            assert_eq!(
                is_denied,
                probe.expected == Expected::DeniedToAll,
                "{}: {response:?}",
                probe.path
            );
        }
    }
}

impl Scene {
    /// Starts three nodes whose leaders stay in place. One region holds the locks of both tenants, and has a boundary of each.
    async fn start() -> Scene {
        let settings = |_: &_| format!("{NAMES}[raft]\nelection-ticks = 100\n[pd]\nmerge-after = '0s'\n");
        let secure = Secure::start(&[Part::Both, Part::Store, Part::Store], "v2", settings);
        secure.admin("placement scheduler remove balance-leader");
        secure.cluster.must_be_replicated();
        for (name, boundary) in [("a", "a"), ("b", "z")] {
            secure.admin(&format!("keyspace create secret-of-{name}"));
            secure.admin(&format!("grants add {name} write --keyspace secret-of-{name}"));
            secure.admin(&format!(
                "--keyspace secret-of-{name} region --txn --split-at secret-of-{name}/{boundary}"
            ));
        }
        // This leaves a region to `a` alone.
        secure.admin("--keyspace secret-of-a region --txn --split-at b");
        let admin = secure.raw("ops", keyspace(0)).await;
        let pd = admin.pd();
        let shared = pd.region(encode_bytes(b"x\0\x04\x01").into()).await.expect("a region");
        let (region, leader) = (shared.region.expect("a region"), shared.leader.expect("a leader"));
        let mut stores = pd.stores(true).await.expect("stores");
        stores.sort_by_key(|store| store.id != leader.store_id);

        let route = |address: &String, forwarding, is_batched| Route {
            address: address.clone(),
            forwarding,
            is_batched,
        };
        let to_store = || Some(stores[0].address.clone());
        let store_routes = [false, true].into_iter().flat_map(|is_batched| {
            [
                route(&stores[0].address, None, is_batched),
                route(&stores[1].address, to_store(), is_batched),
            ]
        });
        let mut store_routes: Vec<Route> = store_routes.collect();
        store_routes.reverse();
        let pd_routes = vec![route(&secure.cluster.endpoints()[0], None, false)];
        let mut channels = BTreeMap::new();
        for route in store_routes.iter().chain(&pd_routes) {
            channels.extend(["ops", "a", "b"].map(|name| ((name, route.address.clone()), secure.channel(name, &route.address))));
        }
        Scene {
            schema: Schema::load(),
            channels,
            cluster_id: pd.cluster_id(),
            context: message!(Context {
                region_id: region.id,
                region_epoch: region.region_epoch,
                peer: Some(leader),
                api_version: ApiVersion::V2.into(),
            }),
            store_routes,
            pd_routes,
            secure,
        }
    }

    /// Stores a tenant's data, with its own certificate.
    async fn populate(&self, name: &'static str, id: u32) -> Owner {
        let client = self.secure.txn(name, keyspace(id)).await;
        let start_ts = client.timestamp().await.expect("a timestamp").0;
        let apart = client.pd().region(client.border(if name == "a" { "m" } else { "zz" })).await;
        let lease = LeaseClient::new(self.pd(name))
            .lease_grant(LeaseGrantRequest { ttl: 3600, id: 0 })
            .await;
        let owner = Owner {
            name,
            marker: format!("secret-of-{name}"),
            keyspace: id,
            start_ts,
            region: apart.expect("a region").region.expect("a region").id,
            lease: lease.expect("grant a lease").into_inner().id,
        };
        let put = message!(PutRequest {
            key: (owner.etcd_prefix() + "key").into(),
            value: owner.marker.clone().into(),
            lease: owner.lease
        });
        KvClient::new(self.pd(name)).put(put).await.expect("put an etcd key");
        let barrier = message!(pdpb::SetGcBarrierRequest {
            header: self.header(),
            keyspace_scope: Some(pdpb::KeyspaceScope { keyspace_id: id }),
            barrier_id: owner.marker.clone(),
            barrier_ts: start_ts,
            ttl_seconds: 3600,
        });
        PdClient::new(self.pd(name))
            .set_gc_barrier(barrier)
            .await
            .expect("set a barrier");
        let prewrite = message!(PrewriteRequest {
            context: self.context(),
            mutations: vec![message!(Mutation {
                key: owner.txn_key("lock"),
                value: owner.marker.clone().into()
            })],
            primary_lock: owner.txn_key("lock"),
            start_version: start_ts,
            lock_ttl: LOCK_TTL_MS,
        });
        let prewritten = self.store(name).kv_prewrite(prewrite).await.expect("prewrite").into_inner();
        assert!(
            prewritten.errors.is_empty() && prewritten.region_error.is_none(),
            "{prewritten:?}"
        );
        let locked = self
            .store(name)
            .kv_pessimistic_lock(self.lock_request(&owner, "lock2", start_ts))
            .await;
        let locked = locked.expect("lock").into_inner();
        assert!(locked.errors.is_empty() && locked.region_error.is_none(), "{locked:?}");
        owner
    }

    fn lock_request(&self, owner: &Owner, suffix: &str, ts: u64) -> PessimisticLockRequest {
        message!(PessimisticLockRequest {
            context: self.context(),
            mutations: vec![message!(Mutation {
                op: Op::PessimisticLock.into(),
                key: owner.txn_key(suffix)
            })],
            primary_lock: owner.txn_key("lock"),
            start_version: ts,
            for_update_ts: ts,
            lock_ttl: LOCK_TTL_MS,
            wait_timeout: 60_000,
        })
    }

    /// Keeps a second transaction of `owner` waiting for its lock.
    fn keep_waiting(&self, owner: &Owner) -> tokio::task::JoinHandle<()> {
        let (mut store, mut request) = (self.store(owner.name), self.lock_request(owner, "lock2", owner.start_ts - 1));
        request.wait_timeout = 1000;
        tokio::spawn(async move { while store.kv_pessimistic_lock(request.clone()).await.is_ok() {} })
    }

    fn probes(&self, caller: &Owner, owner: &Owner) -> Vec<(Probe, &[Route])> {
        let of_store = probes::of_store(caller, owner, &self.context).into_iter();
        let of_pd = probes::of_pd(owner, self.cluster_id, self.context.region_id).into_iter();
        let of_store = of_store.map(|probe| {
            let direct = self.store_routes.len() - 1;
            let first = if probe.path.starts_with("/tikvpb") { 0 } else { direct };
            (probe, &self.store_routes[first..])
        });
        of_store.chain(of_pd.map(|probe| (probe, &self.pd_routes[..]))).collect()
    }

    async fn check_from_outside(&self, caller: &Owner, owner: &Owner, probe: &Probe, route: &Route) {
        let Some(response) = self.send(caller.name, probe, route).await else {
            return;
        };
        let what = format!(
            "{} by {} via {:?}, batched {}: {response:?}",
            probe.path, caller.name, route.forwarding, route.is_batched
        );
        let shows_marker = |response: &Result<Bytes, Status>| response.as_ref().is_ok_and(|body| contains(body, &owner.marker));
        assert!(!shows_marker(&response), "{what}");
        match probe.expected {
            Expected::Denied | Expected::DeniedToAll if is_unimplemented(&response) => {
                let for_admin = self.send("ops", probe, route).await;
                assert!(for_admin.as_ref().is_some_and(is_unimplemented), "{what}");
            }
            Expected::Denied | Expected::DeniedToAll => assert!(is_denial(&response), "{what}"),
            Expected::Harmless => assert!(response.is_ok() && !is_denial(&response), "{what}"),
            Expected::Hidden => {
                assert!(response.is_ok() && !is_denial(&response), "{what}");
                let is_shown = async || self.send("ops", probe, route).await.as_ref().is_some_and(shows_marker);
                wait_until(&format!("an admin sees the marker in {what}"), is_shown).await;
            }
        }
    }

    /// Checks the responses in which another tenant would appear as a number.
    async fn check_lists(&self, caller: &Owner) {
        let leases = LeaseClient::new(self.pd(caller.name))
            .lease_leases(LeaseLeasesRequest {})
            .await;
        let leases = leases.expect("list the leases").into_inner().leases;
        assert_eq!(leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), [caller.lease]);
        let request = pdpb::GetAllGcSafePointV2Request { header: self.header() };
        let all = PdClient::new(self.pd(caller.name)).get_all_gc_safe_point_v2(request).await;
        let all = all.expect("list the safe points").into_inner().gc_safe_points;
        assert_eq!(
            all.iter().map(|each| each.keyspace_id).collect::<Vec<_>>(),
            [0, caller.keyspace]
        );
    }

    /// Every RPC that is not open to all is either probed above, or closed to tenants.
    async fn check_other_rpcs(&self, probed: &BTreeSet<String>) {
        for path in self.schema.methods.keys() {
            let expected = match net::rpcs::find(path).expect("every RPC has a row").tenants {
                TenantRule::Allowed => continue,
                TenantRule::Keys | TenantRule::Watch | TenantRule::Feed => {
                    assert!(probed.contains(path), "add a request for {path} to probes.rs");
                    continue;
                }
                TenantRule::Unserved => Code::Unimplemented,
                TenantRule::Denied => Code::PermissionDenied,
            };
            let probe = Probe {
                path: path.clone(),
                request: Vec::new(),
                expected: Expected::DeniedToAll,
            };
            for route in self.store_routes.iter().chain(&self.pd_routes) {
                let Some(response) = self.send("a", &probe, route).await else {
                    continue;
                };
                let is_rejected = match &response {
                    Ok(body) => route.is_batched && (is_denial(&response) || contains(body, "not supported")),
                    Err(status) => status.code() == expected,
                };
                assert!(is_rejected, "{path}: {response:?}");
            }
        }
    }

    /// A request without keys acts on the caller's locks, also if they take several batches.
    async fn check_region_wide_requests(&self, [owner, other]: &[Owner; 2]) {
        let (mut store, ts) = (self.store(owner.name), other.start_ts);
        let count = async |name| {
            let request = message!(ScanLockRequest {
                context: self.context(),
                max_version: u64::MAX
            });
            self.store(name)
                .kv_scan_lock(request)
                .await
                .expect("scan")
                .into_inner()
                .locks
                .len()
        };
        for is_rollback in [true, false] {
            let mut request = self.lock_request(owner, "many", ts);
            let lock = |number| {
                message!(Mutation {
                    op: Op::PessimisticLock.into(),
                    key: owner.txn_key(&format!("many-{is_rollback}-{number}"))
                })
            };
            request.mutations = (0..600).map(lock).collect();
            store.kv_pessimistic_lock(request).await.expect("lock");
            assert_eq!(count(owner.name).await, 602);
            if is_rollback {
                let request = message!(PessimisticRollbackRequest {
                    context: self.context(),
                    start_version: ts,
                    for_update_ts: ts
                });
                store.kv_pessimistic_rollback(request).await.expect("roll back");
            } else {
                let request = message!(ResolveLockRequest {
                    context: self.context(),
                    start_version: ts
                });
                store.kv_resolve_lock(request).await.expect("resolve");
            }
            assert_eq!((count(owner.name).await, count(other.name).await), (2, 2));
        }
    }

    /// Returns the first response, or `None` if the route is batched and a batch cannot carry the request.
    async fn send(&self, name: &'static str, probe: &Probe, route: &Route) -> Option<Result<Bytes, Status>> {
        let (mut path, mut body, method) = (probe.path.as_str(), probe.request.clone(), &self.schema.methods[&probe.path]);
        if route.is_batched {
            let field = self
                .schema
                .batch_fields
                .get(method.input_type())
                .filter(|_| path.starts_with("/tikvpb"))?;
            let (mut command, mut batch) = (Vec::new(), Vec::new());
            encode_field(*field, &body, &mut command);
            encode_field(1, &command, &mut batch);
            prost::encoding::uint64::encode(2, &7, &mut batch);
            (path, body) = (BATCH, batch);
        }
        // A stream stays open, as a client's would.
        let rest = stream::pending().take(usize::from(route.is_batched || method.client_streaming()));
        let mut request = tonic::Request::new(stream::iter([body]).chain(rest).boxed());
        if let Some(leader) = &route.forwarding {
            request
                .metadata_mut()
                .insert("tikv-forwarded-host", leader.parse().expect("a valid header"));
        }
        // Only a peer may name another caller. This one is `ops`.
        request
            .metadata_mut()
            .insert("ferrite-forwarded", "6f7073@".parse().expect("a valid header"));
        let mut client = tonic::client::Grpc::new(self.channels[&(name, route.address.clone())].clone());
        let call = async {
            client.ready().await.expect("connect");
            let mut responses = client
                .streaming(request, path.parse().expect("a valid path"), Undecoded)
                .await?
                .into_inner();
            Ok(responses.message().await?.unwrap_or_default())
        };
        Some(tokio::time::timeout(TIMEOUT, call).await.expect(&probe.path))
    }

    fn context(&self) -> Option<Box<Context>> {
        Some(Box::new(self.context.clone()))
    }

    fn header(&self) -> Option<pdpb::RequestHeader> {
        Some(message!(pdpb::RequestHeader {
            cluster_id: self.cluster_id
        }))
    }

    fn store(&self, name: &'static str) -> TikvClient<Channel> {
        TikvClient::new(self.direct(name, &self.store_routes))
    }

    fn pd(&self, name: &'static str) -> Channel {
        self.direct(name, &self.pd_routes)
    }

    /// The last route is the direct one.
    fn direct(&self, name: &'static str, routes: &[Route]) -> Channel {
        self.channels[&(name, routes[routes.len() - 1].address.clone())].clone()
    }
}

impl Schema {
    fn load() -> Schema {
        let files = FileDescriptorSet::decode(proto::DESCRIPTORS).expect("valid descriptors").file;
        let mut methods = BTreeMap::new();
        for (file, service) in files
            .iter()
            .flat_map(|file| file.service.iter().map(move |service| (file, service)))
        {
            let path = |method: &MethodDescriptorProto| format!("/{}.{}/{}", file.package(), service.name(), method.name());
            methods.extend(service.method.iter().map(|method| (path(method), method.clone())));
        }
        let mut messages = files.iter().flat_map(|file| &file.message_type);
        let batch = messages
            .find(|message| message.name() == "BatchCommandsRequest")
            .expect("it exists");
        let fields = batch.nested_type[0].field.iter();
        let batch_fields = fields
            .map(|field| (field.type_name().to_owned(), field.number() as u32))
            .collect();
        Schema { methods, batch_fields }
    }
}

fn is_denial(response: &Result<Bytes, Status>) -> bool {
    match response {
        Ok(body) => contains(body, "permission denied"),
        Err(status) => status.code() == Code::PermissionDenied,
    }
}

fn is_unimplemented(response: &Result<Bytes, Status>) -> bool {
    response.as_ref().is_err_and(|status| status.code() == Code::Unimplemented)
}

/// Also finds `text` in a memcomparable key, which has the byte 255 after every eight.
fn contains(body: &[u8], text: &str) -> bool {
    let body: Vec<u8> = body.iter().copied().filter(|byte| *byte != 255).collect();
    body.windows(text.len()).any(|window| window == text.as_bytes())
}

/// Passes messages as bytes.
struct Undecoded;

impl Codec for Undecoded {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Undecoded;
    type Decoder = Undecoded;

    fn encoder(&mut self) -> Undecoded {
        Undecoded
    }

    fn decoder(&mut self) -> Undecoded {
        Undecoded
    }
}

impl Encoder for Undecoded {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Undecoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
