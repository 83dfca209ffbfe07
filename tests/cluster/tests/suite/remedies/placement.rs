//! Placement rules, drains, and regions that a flashback has closed.

use dashboard::Condition::*;
use proto::kvrpcpb::{Context, PrepareFlashbackToVersionRequest};
use proto::tikvpb::tikv_client::TikvClient;

use super::{Outcome, Site};

cases! {
    long rule_unsatisfiable: RuleUnsatisfiable;
    long zones: ZonesNotSpread, StoreWithoutZone, ZoneDependency;
    long single_replica: SingleReplica;
    long drain_stuck_and_store_draining: StoreDraining, DrainStuck;
    long drain_stuck_and_cancelled: DrainStuck;
    long regions_closed: RegionsClosed;
}

fn rule_unsatisfiable() -> Outcome {
    let mut site = Site::start("");
    site.ctl(&[
        "placement",
        "rule",
        "set",
        "geo/far",
        "--role",
        "learner",
        "--count",
        "1",
        "--constraint",
        "zone=far",
    ]);
    let reason = site.must_report(RuleUnsatisfiable, "Add stores with matching labels");
    assert!(site.follow(&reason, "placement rule list", &[]).contains("zone=far"));
    site.cluster.add_store().must_be_ready();
    site.restart(3, &["--labels", "zone=far"]);
    site.finish()
}

fn zones() -> Outcome {
    let mut site = Site::stopped("", |_, _| {});
    for (node, zone) in site.cluster.nodes.iter_mut().zip(["zone=a", "zone=a", "zone=b"]) {
        node.add_args(&["--labels", zone]);
    }
    site.boot();
    let reason = site.must_report(ZonesNotSpread, "three zones");
    site.follow(&reason, "placement scheduler location-labels", &[]);
    site.cluster.add_store().must_be_ready();
    site.must_report(StoreWithoutZone, "Add the label");
    site.restart(3, &["--labels", "zone=c"]);
    let reason = site.must_report(ZoneDependency, "Move PD members");
    assert!(reason.message.contains("zone a has 2 of 3 PD members"), "{reason:?}");
    site.cluster.add_pd().must_be_ready();
    site.restart(4, &["--labels", "zone=c"]);
    site.retry(&["member", "remove", "pd-2", "--yes"]);
    site.until("each zone may fail", |site| {
        (site.retry(&["status"]).matches("would survive its loss").count() == 3).then_some(())
    });
    site.finish()
}

fn single_replica() -> Outcome {
    let mut site = Site::stopped("pd.replicas = 1", |_, _| {});
    site.cluster.start_all();
    site.write();
    let reason = site.must_report(SingleReplica, "raise the count to 3");
    assert!(site.follow(&reason, "placement rule list", &[]).contains("pd/default"));
    site.ctl(&["placement", "rule", "set", "pd/default", "--count", "3"]);
    site.cluster.must_be_replicated();
    site.finish()
}

/// Drains the third store, and returns its ID. The drain lasts, because the only target counts as full until its next start.
fn begin_drain(site: &mut Site) -> String {
    let store = site.cluster.nodes[2].store_id().to_string();
    let one_byte = format!("server.disk-reserve = '64MiB'\nserver.capacity = '{}B'", (64 << 20) + 1);
    std::fs::write(site.config(), one_byte).expect("write the configuration");
    site.cluster.add_store().must_be_ready();
    std::fs::write(site.config(), "").expect("write the configuration");
    site.must_report(DiskFull, "Enlarge the disk");
    site.retry(&["store", "drain", &store]);
    store
}

fn drain_stuck_and_store_draining() -> Outcome {
    let mut site = Site::start("");
    let store = begin_drain(&mut site);
    site.must_report(StoreDraining, "Stop it once `ferrite ctl store` shows it as removed");
    site.cluster.nodes[3].kill();
    site.must_report(DrainStuck, "start a store that can take the replicas");
    site.cluster.nodes[3].start();
    site.until("the store is removed", |site| {
        site.retry(&["store", &store]).contains("removed").then_some(())
    });
    site.must_be_healthy();
    site.retry(&["member", "remove", "pd-3", "--yes"]);
    site.cluster.nodes[2].kill();
    site.finish()
}

fn drain_stuck_and_cancelled() -> Outcome {
    let mut site = Site::start("");
    let store = begin_drain(&mut site);
    site.cluster.nodes[3].kill();
    let reason = site.must_report(DrainStuck, "or cancel");
    site.follow(&reason, "store keep", &[&store]);
    site.must_report(StoreDown, "Start it");
    site.cluster.nodes[3].start();
    site.finish()
}

/// Closes the region as TiDB does, which then never returns.
fn regions_closed() -> Outcome {
    let mut site = Site::start("");
    let (runtime, client) = site.connect();
    let [version, start_ts] = [(); 2].map(|()| runtime.block_on(client.timestamp()).expect("a timestamp").0);
    let close = async || {
        // The first attempt only splits the region at the ends of the range.
        let found = client.pd().region(client.border("a")).await.ok()?;
        let (region, (store, _)) = (
            found.region?,
            client.pd().store(base::StoreId(found.leader?.store_id)).await.ok()?,
        );
        let context = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            ..Context::default()
        };
        let (context, start_key, end_key) = (Some(context.into()), "a".into(), "z".into());
        let request = PrepareFlashbackToVersionRequest {
            context,
            start_key,
            end_key,
            start_ts,
            version,
        };
        let mut store = TikvClient::connect(format!("http://{}", store.address)).await.ok()?;
        let response = store.kv_prepare_flashback_to_version(request).await.ok()?.into_inner();
        assert_eq!(response.error, "");
        response.region_error.is_none().then_some(())
    };
    site.until("the region is closed", |_| runtime.block_on(close()));
    let reason = site.must_report(RegionsClosed, "Only if none ever will");
    site.follow(&reason, "flashback --cancel", &[]);
    site.finish()
}
