//! Grants, quotas and the states of keyspaces through the machine and its log.

use proto::etcdserverpb::PutRequest;
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{
    Access, Adoption, Change, Enforcement, Grant, GrantList, PatchConfig, Policy, RegionSpace, Revocation, RevokeCertificates,
    SetQuota, SetState, SyncRequest, Usage,
};
use proto::keyspacepb::KeyspaceMeta;
use proto::keyspacepb::KeyspaceState::{self, Archived, Disabled, Enabled, Tombstone};
use proto::metapb::StoreLabel;

use super::*;
use crate::request::TenantRequest;

const SHOP: u32 = 1024;

pub(super) fn current_store(id: u64, api: &str) -> Store {
    let api = StoreLabel {
        key: proto::API_LABEL.to_owned(),
        value: api.to_owned(),
    };
    Store {
        labels: vec![upgrade::store_level_label(), api],
        ..store(id)
    }
}

/// Returns a cluster of one store, with the keyspace `SHOP`.
fn cluster(store: Store) -> Bench {
    let mut bench = Bench::new();
    let regions = vec![region(2, b"", b"", 1, &[peer(3, store.id)])];
    bench.must_ask(Request::Bootstrap { store, regions });
    bench.must_ask(Request::CreateKeyspace(record::CreateKeyspace {
        name: "shop".to_owned(),
        ..record::CreateKeyspace::default()
    }));
    bench
}

fn change(bench: &mut Bench, kind: Kind) -> Result<(), String> {
    let before = bench.machine.state().tenants.clone();
    let outcome = bench.ask(Request::Tenants(TenantRequest::Change(kind, Ts(0))));
    assert!(outcome.is_ok() || bench.machine.state().tenants == before);
    outcome.map(drop).map_err(|error| error.to_string())
}

fn list(name: &str, scopes: &[Option<Scope>]) -> GrantList {
    let grant = |scope: &Option<Scope>| Grant {
        name: name.to_owned(),
        scope: scope.clone(),
        access: Access::Write.into(),
    };
    GrantList {
        grants: scopes.iter().map(grant).collect(),
    }
}

fn grant_shop() -> Kind {
    Kind::Grant(list("app", &[Some(Scope::Keyspace(SHOP))]))
}

fn set_state(keyspace: u32, state: KeyspaceState) -> Kind {
    let state = state.into();
    Kind::SetState(SetState { keyspace, state })
}

#[test]
fn the_first_grant_starts_enforcement_and_the_last_revocation_keeps_it() {
    let mut bench = cluster(current_store(1, "v2"));
    assert_eq!(bench.machine.state().to_record().tenants, None);
    change(&mut bench, grant_shop()).unwrap();
    let granted = bench.machine.status().tenants;
    assert_eq!((granted.enforcement(), granted.grants.len()), (Enforcement::On, 1));
    assert!(bench.machine.state().gc.keyspaces.contains_key(&SHOP));
    bench.snapshot();
    bench.crash(0);
    assert_eq!(bench.machine.status().tenants, granted);

    assert!(change(&mut bench, Kind::Revoke(list("ap", &[None]))).is_err());
    change(&mut bench, Kind::Revoke(list("app", &[None]))).unwrap();
    let revoked = bench.machine.status().tenants;
    assert_eq!((revoked.enforcement(), revoked.grants.len()), (Enforcement::On, 0));
    assert!(revoked.version > granted.version);

    change(&mut bench, Kind::Enforce(Enforcement::Off.into())).unwrap();
    change(&mut bench, grant_shop()).unwrap();
    assert_eq!(bench.machine.status().tenants.enforcement(), Enforcement::Off);
}

#[test]
fn an_adoption_is_atomic_and_never_repeats_a_grant() {
    let command = |kind| {
        Command::Tenants(Change {
            now_ms: 1,
            kind: Some(kind),
            ts: 1,
        })
    };
    let adopt = |id: u32, name: &str| {
        command(Kind::Adopt(Adoption {
            keyspaces: vec![KeyspaceMeta {
                id,
                name: format!("k{id}"),
                ..KeyspaceMeta::default()
            }],
            policy: Some(Policy {
                enforcement: Enforcement::On.into(),
                grants: list(name, &[id, SHOP].map(|id| Some(Scope::Keyspace(id)))).grants,
                ..Policy::default()
            }),
        }))
    };
    let mut state = cluster(current_store(1, "v2")).machine.state().clone();
    assert!(state.apply(&adopt(7, "")).is_err() && state.keyspaces.get(7).is_err());
    state.apply(&adopt(7, "app")).unwrap();
    assert_eq!(
        (state.tenants.enforcement(), state.tenants.grants.len()),
        (Enforcement::On, 2)
    );
    state.apply(&command(Kind::Revoke(list("app", &[None])))).unwrap();
    for id in [7, 8] {
        state.apply(&adopt(id, "app")).unwrap();
    }
    assert_eq!(state.tenants.grants, list("app", &[Some(Scope::Keyspace(8))]).grants);
}

#[test]
fn invalid_grants_change_nothing() {
    let prefix = |text: &str| Some(Scope::Prefix(text.to_owned().into()));
    for (api, name, scope) in [
        ("v2", "", prefix("m")),
        ("v2", "a\nb", prefix("m")),
        ("v2", "app", None),
        ("v2", "app", Some(Scope::Keyspace(7))),
        ("v2", "app", prefix("r")),
        ("v1", "app", prefix(&"k".repeat(257))),
        ("v1", "app", Some(Scope::Keyspace(SHOP))),
    ] {
        let mut bench = cluster(current_store(1, api));
        let outcome = change(&mut bench, Kind::Grant(list(name, &[prefix("t"), scope.clone()])));
        assert!(outcome.is_err(), "{api} {name} {scope:?}");
    }
    assert!(change(&mut cluster(current_store(1, "v1")), set_state(SHOP, Disabled)).is_err());
}

#[test]
fn a_store_that_would_ignore_a_policy_excludes_it() {
    let mut bench = cluster(current_store(1, "v2"));
    bench.must_ask(Request::PutStore(store(2)));
    assert!(change(&mut bench, grant_shop()).unwrap_err().contains("store 2"));
    bench.must_ask(Request::PutStore(current_store(2, "v2")));
    change(&mut bench, grant_shop()).unwrap();
    for downgraded_or_new in [2, 3] {
        assert!(bench.ask(Request::PutStore(store(downgraded_or_new))).is_err());
    }
}

#[test]
fn a_keyspace_is_deleted_in_steps_with_all_that_pd_holds_for_it() {
    let mut bench = cluster(current_store(1, "v2"));
    change(&mut bench, grant_shop()).unwrap();
    let quota = SetQuota {
        keyspace: SHOP,
        space_bytes: Some(1),
        ..SetQuota::default()
    };
    change(&mut bench, Kind::SetQuota(quota)).unwrap();
    for key in ["/keyspaces/tidb/1024/a", "/keyspaces/tidb/10240/a"] {
        let put = record::etcd_command::Kind::Put(PutRequest {
            key: key.into(),
            ..PutRequest::default()
        });
        bench.must_ask(Request::Etcd(crate::etcd::EtcdRequest::Write(put)));
    }
    assert!(change(&mut bench, set_state(0, Disabled)).is_err());
    for (state, is_allowed) in [
        (Tombstone, false),
        (Archived, false),
        (Disabled, true),
        (Enabled, true),
        (Disabled, true),
        (Disabled, true),
        (Archived, true),
        (Enabled, false),
        (Tombstone, true),
        (Disabled, false),
    ] {
        assert_eq!(change(&mut bench, set_state(SHOP, state)).is_ok(), is_allowed, "{state:?}");
    }
    let state = bench.machine.state();
    assert!(state.tenants.grants.is_empty() && state.gc.keyspaces.is_empty());
    assert_eq!(
        (state.tenants.keyspaces[0].state(), state.tenants.keyspaces[0].quota),
        (Tombstone, None)
    );
    let all = proto::etcdserverpb::RangeRequest {
        key: "/keyspaces/".into(),
        range_end: "/keyspaces0".into(),
        ..Default::default()
    };
    assert_eq!(state.etcd.range(&all).unwrap().count, 1);
    assert!(change(&mut bench, grant_shop()).is_err() && change(&mut bench, Kind::SetQuota(quota)).is_err());
}

#[test]
fn a_configuration_changes_except_for_its_gc_mode() {
    let mut bench = cluster(current_store(1, "v2"));
    let mut patch = |key: &str, value: String| {
        let patch = PatchConfig {
            keyspace: SHOP,
            puts: [(key.to_owned(), value)].into(),
            deletes: Vec::new(),
        };
        change(&mut bench, Kind::PatchConfig(patch)).is_ok()
    };
    assert!(patch("owner", "sales".to_owned()));
    assert!(!patch("gc_management_type", "keyspace_level".to_owned()) && !patch("note", "x".repeat(1024)));
    assert_eq!(bench.machine.state().keyspaces.find("shop").unwrap().config.len(), 1);
}

#[test]
fn a_store_that_has_enforced_grants_closes_a_pd_that_has_lost_them() {
    let mut bench = cluster(current_store(1, "v2"));
    for (was_enforced, expected) in [(false, Enforcement::Unset), (true, Enforcement::On)] {
        bench.must_ask(Request::Tenants(TenantRequest::Sync(SyncRequest {
            store_id: 1,
            was_enforced,
            ..SyncRequest::default()
        })));
        assert_eq!(bench.machine.status().tenants.enforcement(), expected);
    }
}

fn revoke_certificates(revocations: Vec<Revocation>) -> Kind {
    Kind::RevokeCertificates(RevokeCertificates {
        revocations,
        ..RevokeCertificates::default()
    })
}

#[test]
fn a_store_returns_revocations_to_a_pd_that_has_lost_them() {
    let mut bench = cluster(current_store(1, "v2"));
    let lost = vec![Revocation::of_name("app", 5)];
    bench.must_ask(Request::Tenants(TenantRequest::Sync(SyncRequest {
        store_id: 1,
        lost_revocations: lost.clone(),
        ..SyncRequest::default()
    })));
    assert_eq!(bench.machine.state().tenants.revocations, lost);
    assert!(bench.machine.state().tenants.is_untouched());
    change(&mut bench, grant_shop()).unwrap();
    change(&mut bench, revoke_certificates(lost)).unwrap();
    assert!(!bench.machine.state().tenants.is_untouched());
}

#[test]
fn a_revocation_by_name_makes_room_in_a_full_list() {
    let mut bench = cluster(current_store(1, "v2"));
    let single = |serial| Revocation {
        serial: format!("{serial:0300}"),
        ..Revocation::of_name("app", 5)
    };
    change(&mut bench, revoke_certificates((0..6500).map(single).collect())).unwrap();
    let error = change(&mut bench, revoke_certificates((6500..7000).map(single).collect())).unwrap_err();
    assert!(error.contains("revoke by name"), "{error}");
    change(&mut bench, revoke_certificates(vec![Revocation::of_name("app", 5)])).unwrap();
    assert_eq!(bench.machine.state().tenants.revocations.len(), 1);
}

#[test]
fn a_dead_store_and_its_replacement_do_not_change_the_space_of_a_keyspace() {
    let mut bench = cluster(current_store(1, "v2"));
    // Store 1 leads the only region until it dies. Store 4 gets its replica and the leadership.
    for (store_id, is_leader) in [(1, true), (2, false), (3, false), (4, true)] {
        bench.must_ask(Request::PutStore(current_store(store_id, "v2")));
        let part = RegionSpace {
            keyspace: SHOP,
            start: "a".into(),
            end: "b".into(),
            space_bytes: 90,
        };
        let usage = Usage {
            keyspace: SHOP,
            space_bytes: 90,
            ..Usage::default()
        };
        bench.must_ask(Request::Tenants(TenantRequest::Sync(SyncRequest {
            store_id,
            usage: vec![usage],
            regions: Vec::from_iter(is_leader.then_some(part)),
            ..SyncRequest::default()
        })));
        let Reply::Tenants(described) = bench.must_ask(Request::Tenants(TenantRequest::Describe)) else {
            panic!("another reply")
        };
        let of_shop = described.usage.iter().find(|usage| usage.keyspace == SHOP);
        assert_eq!(of_shop.unwrap().space_bytes, 90, "after the report of store {store_id}");
    }
}

#[test]
fn a_keyspace_is_full_from_its_space_quota_on() {
    let mut bench = cluster(current_store(1, "v2"));
    for (quota, space_bytes, expected) in [(0, 9, 0), (10, 9, 0), (10, 10, 1), (11, 10, 0)] {
        let quota = SetQuota {
            keyspace: SHOP,
            space_bytes: Some(quota),
            requests_per_second: Some(1),
            ..SetQuota::default()
        };
        change(&mut bench, Kind::SetQuota(quota)).unwrap();
        let regions = vec![RegionSpace {
            keyspace: SHOP,
            start: "a".into(),
            end: "b".into(),
            space_bytes,
        }];
        bench.must_ask(Request::Tenants(TenantRequest::Sync(SyncRequest {
            store_id: 1,
            regions,
            ..SyncRequest::default()
        })));
        let full = bench.must_ask(Request::Tenants(TenantRequest::Full { limit: 9 }));
        assert!(matches!(&full, Reply::Keyspaces(full) if full.len() == expected), "{full:?}");
    }
}

#[test]
fn a_keyspace_ages_by_its_own_life_time() {
    use super::gc::{barrier, seconds_before};
    let life = |keyspace, life_ms| {
        Kind::SetQuota(SetQuota {
            keyspace,
            gc_life_time_ms: Some(life_ms),
            ..SetQuota::default()
        })
    };
    let mut bench = cluster(current_store(1, "v2"));
    assert!(change(&mut bench, life(SHOP, 999)).is_err() && change(&mut bench, life(SHOP, u64::MAX)).is_err());
    change(&mut bench, life(SHOP, 10_000)).unwrap();
    change(&mut bench, life(0, 300_000)).unwrap();

    let now = bench.run_for(10);
    bench.must_ask(Request::Gc(GcRequest::AgeKeyspaces { ids: vec![SHOP, 0], now }));
    assert_eq!(
        bench.machine.state().gc.of(Some(SHOP)).txn_safe_point,
        seconds_before(now, 10)
    );
    let ages = |bench: &mut Bench| [None, Some(SHOP), Some(0)].map(|scope| bench.age(scope));
    assert_eq!(ages(&mut bench), [100, 10, 300].map(|age| seconds_before(now, age)));

    // The job of one keyspace holds only that one, and a tool for the whole cluster holds all.
    bench.must_ask(barrier(Some(0), "backup", now, 9999));
    let later = bench.run_for(400);
    assert_eq!(ages(&mut bench), [seconds_before(later, 100), seconds_before(later, 10), now]);
    bench.must_ask(barrier(None, "br", later, 9999));
    bench.run_for(400);
    assert_eq!(ages(&mut bench), [later, later, now]);
}

#[test]
fn a_grace_period_waits_for_the_end_of_the_upgrade() {
    let removal = Kind::RemoveKeyspace(proto::ferrite_tenant::RemoveKeyspace {
        keyspace: SHOP,
        grace_seconds: 60,
    });
    let mut bench = cluster(current_store(1, "v2"));
    change(&mut bench, set_state(SHOP, Disabled)).unwrap();
    assert!(change(&mut bench, removal.clone()).unwrap_err().contains("upgrade finish"));
    let (level, members) = (base::ClusterLevel::NEWEST, [options().member].into());
    bench.must_ask(Request::RaiseClusterLevel { level, members });
    change(&mut bench, removal).unwrap();
}

#[test]
fn changes_are_recorded_as_events_once_the_upgrade_is_finished() {
    let events = |bench: &mut Bench, after, has_state| match bench.must_ask(Request::Tenants(TenantRequest::Events {
        after: Ts(after),
        has_state,
    })) {
        Reply::Tenants(described) => *described,
        other => panic!("unexpected {other:?}"),
    };
    let mut bench = cluster(current_store(1, "v2"));
    change(&mut bench, set_state(SHOP, Disabled)).unwrap();
    assert_eq!(bench.machine.state().to_record().tenant_history, None);
    let before = events(&mut bench, 0, true);
    assert_eq!((before.head_ts, before.keyspaces.len()), (None, 2));

    let (level, members) = (base::ClusterLevel::NEWEST, [options().member].into());
    bench.must_ask(Request::RaiseClusterLevel { level, members });
    let changes = [grant_shop(), set_state(SHOP, Archived), set_state(SHOP, Tombstone)];
    for (ts, kind) in [10, 20, 30].into_iter().zip(changes) {
        bench.must_ask(Request::Tenants(TenantRequest::Change(kind, Ts(ts))));
    }
    assert!(change(&mut bench, set_state(SHOP, Enabled)).is_err());
    bench.snapshot();
    bench.crash(0);
    let unchanged = events(&mut bench, 30, true);
    assert!(unchanged.is_unchanged && unchanged.policy.is_none());
    for (after, state, grants) in [(0, Disabled, 0), (10, Disabled, 1), (20, Archived, 1), (30, Tombstone, 0)] {
        let described = events(&mut bench, after, false);
        let (mut keyspaces, mut policy) = (described.keyspaces, described.policy.unwrap());
        let later = described.history.unwrap().events;
        crate::timeline::apply(&mut keyspaces, &mut policy, later.iter().rev().flat_map(|event| &event.undo));
        assert_eq!(
            (described.head_ts, keyspaces[1].state(), policy.grants.len()),
            (Some(30), state, grants)
        );
    }
}
