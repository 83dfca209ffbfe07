//! What the grants of one certificate allow.

use std::collections::BTreeMap;

use base::KeyRange;
use base::codec::encode_bytes;
use bytes::Bytes;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Access, Grant, Policy};

use super::{KeySet, RegionMask, grants_of, keyspace_ranges};

/// The etcd keys that every tenant may read. Go clients poll the GC safe point and look for PD's microservices, and TiDB loads
/// the costs of its request units.
const COMMON_ETCD_PREFIXES: [&str; 3] = ["/tidb/store/gcworker/saved_safe_point", "/ms/", "resource_group/controller"];

/// The union of the grants of a certificate's common names.
#[derive(Debug)]
pub struct Rights {
    read: Granted,
    write: Granted,
    keyspaces: BTreeMap<u32, Access>,
    regions: RegionMask,
    lease_tag: i64,
}

#[derive(Debug)]
struct Granted {
    keys: KeySet,
    /// The same keys, in the form of region boundaries.
    region_keys: KeySet,
    etcd_keys: KeySet,
}

impl Rights {
    pub fn of(policy: &Policy, names: &[String]) -> Rights {
        let grants: Vec<&Grant> = names.iter().flat_map(|name| grants_of(policy, name)).collect();
        let mut keyspaces = BTreeMap::new();
        for grant in &grants {
            if let Some(Scope::Keyspace(id)) = grant.scope {
                let access = keyspaces.entry(id).or_insert(Access::None);
                *access = grant.access().max(*access);
            }
        }
        let read = Granted::of(&grants, Access::Read);
        Rights {
            regions: RegionMask::new(read.region_keys.clone()),
            read,
            write: Granted::of(&grants, Access::Write),
            keyspaces,
            lease_tag: lease_tag(names),
        }
    }

    /// The keys, as clients send them, to which the tenant has at least `access`.
    pub fn keys(&self, access: Access) -> &KeySet {
        &self.granted(access).keys
    }

    /// Like [`Rights::keys`], in the form of region boundaries.
    pub fn region_keys(&self, access: Access) -> &KeySet {
        &self.granted(access).region_keys
    }

    pub fn etcd_keys(&self, access: Access) -> &KeySet {
        &self.granted(access).etcd_keys
    }

    pub fn regions(&self) -> &RegionMask {
        &self.regions
    }

    /// Returns true if the tenant has at least `access` to all keys of a keyspace, or with `None` of the cluster.
    pub fn has_keyspace(&self, id: Option<u32>, access: Access) -> bool {
        let granted = id.and_then(|id| self.keyspaces.get(&id));
        granted.is_some_and(|granted| *granted >= access) || self.keys(access).covers(b"", b"")
    }

    /// The keyspaces that a grant names.
    pub fn keyspaces(&self) -> impl Iterator<Item = u32> {
        self.keyspaces.keys().copied()
    }

    /// The keyspace whose rate quota pays for requests that name no key.
    pub fn first_keyspace(&self) -> Option<u32> {
        self.keyspaces.keys().next().copied()
    }

    /// Returns an id for an etcd lease of this tenant. Its upper half names the owner, so PD needs no record of owners.
    pub fn lease_id(&self, random: u32) -> i64 {
        self.lease_tag << 32 | i64::from(random)
    }

    pub fn owns_lease(&self, id: i64) -> bool {
        id >> 32 == self.lease_tag
    }

    fn granted(&self, access: Access) -> &Granted {
        match access {
            Access::None | Access::Read => &self.read,
            Access::Write => &self.write,
        }
    }
}

impl Granted {
    fn of(grants: &[&Grant], access: Access) -> Granted {
        let (mut keys, mut region_keys, mut etcd_keys) = (Vec::new(), Vec::new(), Vec::new());
        let sufficient = grants.iter().filter(|grant| grant.access() >= access);
        for scope in sufficient.filter_map(|grant| grant.scope.as_ref()) {
            match scope {
                Scope::Keyspace(id) => {
                    keys.extend(keyspace_ranges(*id));
                    region_keys.extend(keyspace_ranges(*id).iter().map(encoded));
                    etcd_keys.push(KeyRange::prefix(tidb_etcd_prefix(*id)));
                    if access == Access::Read {
                        etcd_keys.push(KeyRange::prefix(format!("resource_group/keyspace/settings/{id}/")));
                    }
                }
                Scope::Prefix(prefix) => {
                    let range = KeyRange::prefix(prefix.clone());
                    // On API V1, region boundaries are raw keys or encoded transactional keys.
                    region_keys.extend([range.clone(), encoded(&range)]);
                    keys.push(range);
                }
                Scope::EtcdPrefix(prefix) => etcd_keys.push(KeyRange::prefix(prefix.clone())),
            }
        }
        if access == Access::Read && !grants.is_empty() {
            etcd_keys.extend(COMMON_ETCD_PREFIXES.map(KeyRange::prefix));
        }
        Granted {
            keys: keys.into_iter().collect(),
            region_keys: region_keys.into_iter().collect(),
            etcd_keys: etcd_keys.into_iter().collect(),
        }
    }
}

/// The prefix of the etcd keys that belong to a keyspace. TiDB uses it for all its keys.
pub fn tidb_etcd_prefix(keyspace: u32) -> String {
    format!("/keyspaces/tidb/{keyspace}/")
}

fn encoded(range: &KeyRange) -> KeyRange {
    let encode = |bound: &Bytes| {
        if bound.is_empty() {
            Bytes::new()
        } else {
            encode_bytes(bound).into()
        }
    };
    KeyRange {
        start: encode(&range.start),
        end: encode(&range.end),
    }
}

/// Hashes the names with FNV-1a to a positive number of 31 bits. Leases outlive upgrades, so the result must never change.
fn lease_tag(names: &[String]) -> i64 {
    let bytes = names.iter().flat_map(|name| name.bytes().chain([0]));
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    ((hash ^ hash >> 32) as i64 & 0x7fff_ffff).max(1)
}
