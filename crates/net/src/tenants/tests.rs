//! Key sets and region masks against a model, the registry's states, and what the listener lets tenants do.

use axum::http::{HeaderMap, Request, StatusCode, Version};
use base::KeyRange;
use bytes::Bytes;
use futures::FutureExt;
use proto::metapb::Region;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::access::{AllowedNames, Policy as AccessPolicy};
use crate::audit::Auditor;

fn grant(name: &str, scope: Scope, access: Access) -> Grant {
    Grant {
        name: name.to_owned(),
        scope: Some(scope),
        access: access.into(),
    }
}

fn policy(version: u64, enforcement: Enforcement, grants: Vec<Grant>) -> Policy {
    Policy {
        version,
        enforcement: enforcement.into(),
        grants,
        ..Policy::default()
    }
}

fn identity(registry: &Registry, name: &str, is_privileged: bool) -> Arc<Identity> {
    let (names, auditor) = (vec![name.to_owned()], Auditor::new(None, None, false));
    Arc::new(Identity::new(
        names,
        "127.0.0.1:1".into(),
        is_privileged,
        registry.clone(),
        auditor,
    ))
}

/// Key 0 is the empty key, and as an end it is unbounded.
fn key(number: u8) -> Bytes {
    if number == 0 { Bytes::new() } else { vec![number].into() }
}

const KEYS: u8 = 12;

fn random_set(rng: &mut StdRng) -> (KeySet, Vec<bool>) {
    let (mut ranges, mut model) = (Vec::new(), vec![false; KEYS.into()]);
    for _ in 0..rng.random_range(0..4) {
        let (start, end) = (rng.random_range(0..KEYS), rng.random_range(0..KEYS));
        numbers(start, end).for_each(|number| model[usize::from(number)] = true);
        let (start, end) = (key(start), key(end));
        ranges.push(KeyRange { start, end });
    }
    (ranges.into_iter().collect(), model)
}

fn numbers(start: u8, end: u8) -> std::ops::Range<u8> {
    start..if end == 0 { KEYS } else { end }
}

#[test]
fn key_sets_agree_with_a_model() {
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..300 {
        let (set, model) = random_set(&mut rng);
        let has = |number: u8| model[usize::from(number)];
        for start in 0..KEYS {
            assert_eq!(set.contains(&key(start)), has(start), "{set:?} {start}");
            for end in 0..KEYS {
                let found = (set.covers(&key(start), &key(end)), set.overlaps(&key(start), &key(end)));
                let expected = (numbers(start, end).all(has), numbers(start, end).any(has));
                assert_eq!(found, expected, "{set:?} {start}..{end}");
            }
        }
    }
}

#[test]
fn masked_regions_cover_all_keys_and_reveal_no_foreign_boundary() {
    let mut rng = StdRng::seed_from_u64(2);
    let range = |region: &Region| {
        let (start, end) = (region.start_key.clone(), region.end_key.clone());
        KeySet::from_iter([KeyRange { start, end }])
    };
    for _ in 0..300 {
        let (granted, _) = random_set(&mut rng);
        let mask = RegionMask::new(granted.clone());
        let bounds: Vec<u8> = [0].into_iter().chain((1..KEYS).filter(|_| rng.random())).chain([0]).collect();
        let region = |(id, pair): (u64, &[u8])| Region {
            id,
            start_key: key(pair[0]),
            end_key: key(pair[1]),
            ..Region::default()
        };
        let real: Vec<Region> = (1..).zip(bounds.windows(2)).map(region).collect();
        let mut masked = real.clone();
        masked.retain_mut(|region| mask.apply(region));

        assert!(masked[0].start_key.is_empty() && masked[masked.len() - 1].end_key.is_empty());
        for pair in masked.windows(2) {
            let boundary = &pair[0].end_key;
            assert_eq!(*boundary, pair[1].start_key);
            assert!(granted.contains(boundary) || granted.ranges().iter().any(|range| range.end == boundary));
        }
        let containing = |regions: &[Region], key: &[u8]| regions.iter().find(|region| range(region).contains(key)).unwrap().id;
        let id_of = |owner| match owner {
            Owner::Containing(key) => containing(&real, &key),
            Owner::Below(key) => real.iter().rfind(|region| region.start_key < key).unwrap().id,
        };
        for start in (0..KEYS).map(key) {
            assert_eq!(id_of(mask.owner(&start)), containing(&masked, &start));
            assert!(!granted.contains(&start) || containing(&masked, &start) == containing(&real, &start));
            for end in (0..KEYS).map(key).filter(|end| end.is_empty() || start < end) {
                let wanted: KeySet = mask.real_ranges(&start, &end).collect();
                let found = real
                    .iter()
                    .filter(|region| wanted.overlaps(&region.start_key, &region.end_key));
                let mut found: Vec<u64> = found
                    .map(|region| region.id)
                    .chain(mask.last_owner(&end).map(id_of))
                    .collect();
                found.dedup();
                let expected = masked.iter().filter(|region| range(region).overlaps(&start, &end));
                assert_eq!(found, expected.map(|region| region.id).collect::<Vec<_>>());
            }
        }
    }
}

#[test]
fn a_keyspace_grant_covers_the_bounds_that_clients_send() {
    for (id, start, end) in [
        (0x4ff, b"x\0\x04\xff", b"x\0\x05\0"),
        (0xff_ffff, b"r\xff\xff\xff", b"s\0\0\0"),
    ] {
        let policy = policy(1, Enforcement::On, vec![grant("a", Scope::Keyspace(id), Access::Read)]);
        let rights = Rights::of(&policy, &["a".to_owned()]);
        assert!(rights.keys(Access::Read).covers(start, end));
        assert!(!rights.keys(Access::Read).contains(end) && !rights.keys(Access::Write).contains(start));
    }
}

#[test]
fn lease_ids_are_stable_and_name_their_owner() {
    let [a, b] = ["a", "b"].map(|name| Rights::of(&Policy::default(), &[name.to_owned()]));
    assert_eq!(a.lease_id(7), 0x3ddf_13e3_0000_0007);
    assert!(a.owns_lease(a.lease_id(u32::MAX)) && !b.owns_lease(a.lease_id(7)) && !a.owns_lease(7));
}

#[test]
fn only_a_later_explicit_policy_ends_enforcement() {
    let registry = Registry::pending();
    registry.assume_enforced();
    registry.assume_unchanged();
    assert!(registry.is_pending());
    registry.install(&Policy::default());
    assert!(registry.is_enforced() && !registry.is_pending());
    registry.install(&policy(5, Enforcement::On, Vec::new()));
    registry.install(&policy(4, Enforcement::Off, Vec::new()));
    registry.install(&policy(6, Enforcement::Unset, Vec::new()));
    assert!(registry.is_enforced());
    registry.install(&policy(7, Enforcement::Off, Vec::new()));
    registry.assume_enforced();
    assert!(!registry.is_enforced());
}

#[test]
fn streams_end_only_when_their_caller_loses_a_right() {
    let registry = Registry::default();
    let (read, write) = (Access::Read, Access::Write);
    let mut version = 0;
    let mut ends = |grants: &[(&str, u32, Access)]| {
        let callers = [("a", false), ("b", false), ("a", true)];
        let callers = callers.map(|(name, is_privileged)| identity(&registry, name, is_privileged));
        let streams = callers.map(|caller| revocation::Revocation::of(caller, false));
        let grants = grants
            .iter()
            .map(|(name, id, access)| grant(name, Scope::Keyspace(*id), *access));
        version += 1;
        registry.install(&policy(version, Enforcement::On, grants.collect()));
        streams.map(|stream| stream.0.now_or_never().is_some())
    };
    assert_eq!(ends(&[("a", 1, read), ("b", 2, write)]), [true, true, false]);
    assert_eq!(ends(&[("a", 1, write), ("a", 3, read), ("b", 2, write)]), [false; 3]);
    assert_eq!(ends(&[("a", 1, write), ("b", 2, write)]), [true, false, false]);
    assert_eq!(ends(&[("a", 1, write), ("b", 2, read)]), [false, true, false]);
}

#[test]
fn feeds_require_a_read_grant_and_an_enabled_keyspace() {
    let registry = Registry::default();
    let mut policy = policy(1, Enforcement::On, vec![grant("a", Scope::Keyspace(1), Access::Read)]);
    registry.install(&policy);
    let [tenant, admin] = [false, true].map(|is_privileged| identity(&registry, "a", is_privileged));
    let check = |caller: &Arc<Identity>, start: &[u8], end: &[u8]| {
        let [start, end] = [start, end].map(base::codec::encode_bytes);
        Caller(Some(caller.clone())).check_feed(&start, &end, true).is_ok()
    };
    assert!(check(&tenant, b"x\0\0\x01", b"x\0\0\x02") && check(&admin, b"x", b"y"));
    assert!(!check(&tenant, b"x\0\0\x01", b"x\0\0\x02\0") && !check(&tenant, b"x\0\0\x01", b""));
    assert!(!check(&tenant, b"x\0\0\x03", b"x\0\0\x03"));

    let feed = revocation::Revocation::of(admin.clone(), true);
    policy.version = 2;
    policy.keyspaces.push(KeyspacePolicy {
        id: 1,
        state: KeyspaceState::Disabled.into(),
        ..KeyspacePolicy::default()
    });
    registry.install(&policy);
    assert!(feed.0.now_or_never().is_some());
    assert!(!check(&admin, b"x", b"y") && check(&admin, b"x\0\0\x02", b"y"));
}

#[test]
fn forwarding_keeps_the_caller_and_an_old_member_names_none() {
    let registry = Registry::default();
    let odd_name = "a,b@ü";
    registry.install(&policy(
        1,
        Enforcement::On,
        vec![grant(odd_name, Scope::Keyspace(1), Access::Read)],
    ));
    let mut headers = HeaderMap::new();
    Caller(Some(identity(&registry, odd_name, false))).forward(&mut headers);
    let peer = identity(&registry, "db", true);
    for (header, may_read) in [(headers[FORWARDED].clone(), true), (1.into(), false)] {
        let caller = Caller(Some(Arc::new(peer.on_behalf_of(&header, |names| (names == ["db"], false)))));
        assert_eq!(caller.tenant().unwrap().rights.has_keyspace(Some(1), Access::Read), may_read);
    }
}

/// Returns the HTTP or gRPC status with which the listener rejects a request, or 0.
fn rejection(policy: &AccessPolicy, name: &str, path: &str) -> u16 {
    let permissions = policy.permissions([127, 0, 0, 1].into(), Some(&[name.to_owned()]));
    let caller = Caller(Some(identity(&policy.tenants, name, permissions.is_privileged())));
    let request = if path.contains('.') {
        Request::post(path)
            .version(Version::HTTP_2)
            .header("content-type", "application/grpc")
    } else {
        Request::get(path)
    };
    match permissions.check(&request.body(()).unwrap(), crate::rpcs::find(path), &caller) {
        Ok(()) => 0,
        Err(response) if response.status() != StatusCode::OK => response.status().as_u16(),
        Err(response) => response.headers()["grpc-status"].to_str().unwrap().parse().unwrap(),
    }
}

#[test]
fn tenants_are_denied_by_default_and_wait_for_the_policy() {
    let access = AccessPolicy {
        tenants: Registry::pending(),
        ..AccessPolicy::default()
    };
    access.names.send_replace(AllowedNames {
        peers: vec!["db".into()],
        admins: vec!["ops".into()],
        ..AllowedNames::default()
    });
    let paths = [
        "/pdpb.PD/GetMembers",
        "/tikvpb.Tikv/RawGet",
        "/tikvpb.Tikv/PhysicalScanLock",
        "/tikvpb.Tikv/CoprocessorStream",
        "/pd/api/v1/regions",
        "/pd/api/v1/a-future-route",
        "/metrics",
    ];
    let rejections = |name| paths.map(|path| rejection(&access, name, path));
    assert_eq!(rejections("app"), [0, 14, 14, 14, 503, 503, 0]);
    access.tenants.install(&Policy::default());
    assert_eq!(rejections("app"), [0; 7]);
    access.tenants.install(&policy(1, Enforcement::On, Vec::new()));
    assert_eq!(rejections("app"), [0, 0, 7, 12, 403, 403, 0]);
    assert_eq!(rejections("ops"), [0; 7]);
    // Empty lists would otherwise make every certificate an admin.
    access.names.send_replace(AllowedNames::default());
    assert_eq!(rejections("app"), [0, 0, 7, 12, 403, 403, 0]);
    assert_eq!(rejection(&access, "app", "/pdpb.PD/PutStore"), 7);
}

#[test]
fn only_the_open_bounds_of_a_scan_of_one_range_are_clamped() {
    let keys = KeySet::from_iter(["m", "t"].map(KeyRange::prefix));
    for (scan, expected) in [
        (("", "m5"), ("m", "m5")),
        (("t5", ""), ("t5", "u")),
        (("s", ""), ("s", "u")),
        (("m5", "z"), ("m5", "z")),
        (("m5", ""), ("m5", "")),
        (("", ""), ("", "")),
        (("x", ""), ("x", "")),
    ] {
        let (mut lower, mut upper) = (Bytes::from(scan.0), Bytes::from(scan.1));
        keys.clamp_scan(&mut lower, &mut upper);
        assert_eq!((lower, upper), (Bytes::from(expected.0), Bytes::from(expected.1)), "{scan:?}");
    }
}

#[test]
fn the_writers_of_keys_are_compared() {
    let (registry, prefix) = (Registry::default(), |text: &'static str| Scope::Prefix(text.into()));
    let grants = vec![
        grant("a", prefix("a/"), Access::Write),
        grant("a", prefix("shared/"), Access::Write),
        grant("b", prefix("a/"), Access::Read),
        grant("b", prefix("shared/"), Access::Write),
    ];
    registry.install(&policy(1, Enforcement::On, grants));
    let holds = |other: &str, key: &str| registry.rules().may_writers_write(&[other.as_bytes()], key.as_bytes());
    assert!(holds("a/1", "a/2") && holds("a/1", "shared/1") && holds("of admins", "a/1"));
    assert!(!holds("shared/1", "a/1"));
}
