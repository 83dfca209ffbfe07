//! The remedies for what keeps space from being freed, for quotas, and for a wrong clock, which could free too much.

use std::process::Command;
use std::time::Duration;

use client::{Api, ClientOptions, Keyspace, RawClient, TxnClient, TxnOptions};
use dashboard::Condition::{ClockSkew, EtcdAlmostFull, EtcdFull, GcStalled, KeyspaceFull, WriteStall};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::runtime::Runtime;

use super::{Outcome, Site};
use crate::chaos::everything::sync_delays::SyncDelays;

cases! {
    long write_stall: WriteStall;
    long gc_stalled: GcStalled;
    long keyspace_full: KeyspaceFull;
    long etcd_full: EtcdAlmostFull, EtcdFull;
    long clock_skew: ClockSkew;
}

/// The engine's files are on a slow disk, which is then repaired.
fn write_stall() -> Outcome {
    let mut delays = None;
    let mut site = Site::stopped("engine.memtable-size = '1MiB'", |launch, dir| {
        launch.wrapper = delays.insert(SyncDelays::build(dir).unwrap()).wrapper();
    });
    site.boot();
    let (delays, runtime) = (delays.unwrap(), Runtime::new().unwrap());
    let ssts = site
        .cluster
        .nodes
        .iter()
        .map(|node| node.data_dir().canonicalize().unwrap().join("store/engine/raw-default"));
    delays
        .set(&Vec::from_iter(ssts.map(|dir| (dir, Duration::from_secs(1)))))
        .unwrap();
    let client = raw_client(&site, &runtime);
    let (writer, (stop, mut stopped)) = (client.clone(), tokio::sync::oneshot::channel());
    let load = runtime.spawn(async move {
        let mut count = 0;
        while stopped.try_recv().is_err() {
            writer.put(format!("load/{count}"), noise(count, 128 << 10)).await.unwrap();
            count += 1;
        }
        count
    });
    site.must_report(WriteStall, "Check the disk");
    delays.set(&[]).unwrap();
    stop.send(()).unwrap();
    for number in 0..runtime.block_on(load).unwrap() {
        let found = runtime.block_on(client.get(format!("load/{number}"))).unwrap();
        assert!(found == Some(noise(number, 128 << 10).into()), "write {number} is lost");
    }
    site.finish()
}

fn gc_stalled() -> Outcome {
    let (mut site, runtime) = (Site::start("pd.gc-life-time = '6s'"), Runtime::new().unwrap());
    let client = raw_client(&site, &runtime);
    let (now, day) = (
        runtime.block_on(client.pd().timestamp()).unwrap(),
        Duration::from_secs(86_400),
    );
    runtime
        .block_on(client.pd().update_service_safe_point("forgotten", None, now, day))
        .unwrap();
    let reason = site.must_report(GcStalled, "removes a barrier");
    assert!(site.follow(&reason, "gc", &[]).contains("forgotten"));
    site.follow(&reason, "gc remove", &["forgotten", "--yes"]);
    site.finish()
}

fn keyspace_full() -> Outcome {
    let mut site = Site::stopped("", |launch, _| launch.args.extend(["--api-version", "v2"].map(String::from)));
    site.boot();
    site.create_keyspace("shop");
    let (runtime, api) = (Runtime::new().unwrap(), Api::V2(Keyspace::Name("shop".into())));
    let client = runtime
        .block_on(TxnClient::connect(&site.cluster.endpoints(), options(api)))
        .unwrap();
    let rows = (0..30).map(|number| (format!("order/{number}").into(), Some(noise(number, 100_000).into())));
    runtime.block_on(client.write(rows.collect(), TxnOptions::default())).unwrap();
    let put = ["--keyspace", "shop", "put", "--txn", "new", "1"];

    site.retry(&["keyspace", "quota", "shop", "--space", "1MiB"]);
    let reason = site.must_report(KeyspaceFull, "Raise the quota");
    assert!(site.follow(&reason, "keyspace usage", &[]).contains("shop"));
    site.ctl(&["keyspace", "quota", "shop", "--space", "1GiB"]);
    site.must_be_healthy();
    site.retry(&put);

    site.retry(&["keyspace", "quota", "shop", "--space", "1MiB"]);
    let reason = site.must_report(KeyspaceFull, "delete data");
    site.retry(&["--keyspace", "shop", "del", "--txn", "--prefix", "order/", "--yes"]);
    site.follow(&reason, "gc advance", &["--keyspace", "shop", "--keep", "0s", "--yes"]);
    site.must_be_healthy();
    site.retry(&put);
    site.finish()
}

/// The requests are those of `etcdctl put` and `etcdctl del --prefix`.
fn etcd_full() -> Outcome {
    let (mut site, runtime) = (Site::start(""), Runtime::new().unwrap());
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", site.cluster.nodes[0].pd_addr)).unwrap();
    let etcd = KvClient::new(runtime.block_on(endpoint.connect()).unwrap());
    let put = |number: usize, bytes: usize| {
        let (key, value) = (format!("junk/{number}").into(), vec![0; bytes].into());
        runtime
            .block_on(etcd.clone().put(PutRequest {
                key,
                value,
                ..PutRequest::default()
            }))
            .ok()
    };
    let mib = pd::etcd::ORDINARY_BYTES_MAX >> 20;
    for number in 1..mib {
        site.until("etcd takes a value", |_| put(number, 1 << 20));
    }
    site.must_report(EtcdAlmostFull, "Delete keys");
    site.until("etcd takes a last value", |_| put(mib, 980 << 10));
    site.must_report(EtcdFull, "Delete keys");
    assert!(put(0, 1 << 20).is_none());
    let (key, range_end) = ("junk/".into(), "junk0".into());
    let delete = DeleteRangeRequest {
        key,
        range_end,
        ..DeleteRangeRequest::default()
    };
    site.until("etcd deletes the keys", |_| {
        runtime.block_on(etcd.clone().delete_range(delete.clone())).ok()
    });
    site.until("etcd takes a value again", |_| put(0, 1 << 20));
    site.finish()
}

/// The clock of a node that leads PD and all regions is an hour ahead, while its sweep passes a value that has half an hour left.
fn clock_skew() -> Outcome {
    let mut site = Site::stopped("server.expired-sweep = '1s'", |launch, dir| {
        let (library, mut compiler) = (dir.join("wrong-clock.so"), Command::new("cc"));
        let source = library.with_extension("c");
        std::fs::write(&source, include_str!("wrong_clock.c")).unwrap();
        compiler.args(["-shared", "-fPIC", "-o"]).args([&library, &source]);
        compiler.arg(format!("-DFLAGS=\"{}\"", dir.display()));
        assert!(compiler.status().unwrap().success());
        launch.wrapper = vec!["env".into(), format!("LD_PRELOAD={}", library.display())];
        launch.args.extend(["--api-version", "v2"].map(String::from));
    });
    site.boot();
    site.retry(&["member", "transfer-leader", "pd-3"]);
    for node in &site.cluster.nodes[..2] {
        site.retry(&["placement", "scheduler", "evict-leaders", &node.store_id().to_string()]);
    }
    site.until("the last store leads all regions", |site| {
        (site.cluster.nodes[2].leaders() == site.cluster.nodes[2].regions()).then_some(())
    });
    for (key, ttl) in [("lasting", "30m"), ("short", "1s")] {
        site.retry(&["--keyspace", "0", "put", "--raw", key, "value", "--ttl", ttl]);
    }
    let flag = site.dir().join(site.cluster.nodes[2].pid().as_raw_nonzero().to_string());
    std::fs::write(&flag, "").unwrap();
    site.must_report(ClockSkew, "Check NTP");
    site.until("the store removes an expired value", |site| {
        (site.cluster.nodes[2].metric("ferrite_server_expired_removed_total") > 0.0).then_some(())
    });
    assert_eq!(site.ctl(&["--keyspace", "0", "get", "--raw", "lasting"]).trim(), "value");
    std::fs::remove_file(&flag).unwrap();
    site.must_be_healthy();
    assert_eq!(site.ctl(&["--keyspace", "0", "get", "--raw", "lasting"]).trim(), "value");
    site.finish()
}

fn options(api: Api) -> ClientOptions {
    let deadline = Duration::from_secs(60);
    ClientOptions {
        api,
        deadline,
        ..ClientOptions::default()
    }
}

fn raw_client(site: &Site, runtime: &Runtime) -> RawClient {
    runtime
        .block_on(RawClient::connect(&site.cluster.endpoints(), options(Api::V1)))
        .unwrap()
}

/// Returns bytes that do not compress.
fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    StdRng::seed_from_u64(seed).fill_bytes(&mut noise);
    noise
}
