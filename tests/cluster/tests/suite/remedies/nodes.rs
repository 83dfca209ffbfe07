//! Nodes that are missing or down.

use dashboard::Condition::*;
use test_cluster::Node;

use super::{Outcome, Site};

cases! {
    quick store_down: StoreDown, PdMemberDown;
    quick link_broken: LinkBroken;
    long store_down_for_good: StoreDown, PdMemberDown, RegionsUnderReplicated;
    long store_down_everywhere: AllStoresDown;
    long pd_no_leader_and_pd_unreachable: PdNoLeader, PdUnreachable;
    long no_stores_and_single_store: NoStores, SingleStore;
    long regions_unavailable: RegionsUnavailable;
    long regions_unavailable_for_good: RegionsUnavailable;
    long crash_loop: CrashLoop;
}

/// Starts a node without its store.
pub const ONLY_PD: &[&str] = &["--role", "pd"];

fn store_down() -> Outcome {
    let mut site = Site::start("");
    site.cluster.nodes[2].kill();
    site.write();
    site.must_report(StoreDown, "Start it");
    site.must_report(PdMemberDown, "Start");
    let members = site.retry(&["member"]);
    assert!(members.contains("pd-3  down"), "{members}");
    site.cluster.nodes[2].start();
    site.finish()
}

/// The store advertises a port on which nothing responds, so it can send but not receive, as behind a firewall.
fn link_broken() -> Outcome {
    let mut site = Site::start("");
    let port = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = port.local_addr().expect("its address").to_string();
    // The others would find the store at its old address.
    let listener = test_cluster::free_ports(1)[0];
    let (usual, sender) = (site.cluster.nodes[2].addr, site.cluster.nodes[0].store_id());
    let restart_at = |site: &mut Site, listener: std::net::SocketAddr, args: &[&str]| {
        let node = &mut site.cluster.nodes[2];
        node.stop();
        node.set_flag("--addr", listener.to_string().as_ref());
        node.addr = listener;
        node.try_start_with(args).expect("start the node");
    };
    restart_at(&mut site, listener, &["--advertise-addr", &address]);
    site.until("the status names the direction, and no store is down", |site| {
        let reason = site.reason(LinkBroken, "advertised address")?;
        let is_named = reason.nodes == [address.as_str()] && reason.message.contains(&format!("store {sender} "));
        (is_named && !site.health()?.is_down(&address)).then_some(())
    });
    site.write();
    restart_at(&mut site, usual, &[]);
    drop(port);
    site.finish()
}

fn store_down_for_good() -> Outcome {
    let mut site = Site::start("");
    let store = site.cluster.nodes[2].store_id();
    site.cluster.nodes[2].kill();
    site.must_report(RegionsUnderReplicated, "replace the stores that are down");
    site.must_report(StoreDown, "`ferrite ctl store remove`");
    site.must_report(PdMemberDown, "replace it");
    site.replace_disk(2, store);
    site.finish()
}

fn store_down_everywhere() -> Outcome {
    let mut site = Site::start("");
    (0..3).for_each(|node| site.restart(node, ONLY_PD));
    site.must_report(AllStoresDown, "Start them");
    (0..3).for_each(|node| site.restart(node, &[]));
    site.finish()
}

fn pd_no_leader_and_pd_unreachable() -> Outcome {
    let mut site = Site::start("");
    // Only a node without a member can report that none is left.
    site.cluster.add_store().must_be_ready();
    site.cluster.nodes[1..3].iter_mut().for_each(Node::kill);
    site.must_report(PdNoLeader, "Start a majority");
    site.cluster.nodes[0].kill();
    site.must_report(PdUnreachable, "Start a majority");
    site.cluster.nodes[1..3].iter_mut().for_each(Node::start);
    site.must_report(PdMemberDown, "Start");
    site.cluster.nodes[0].start();
    site.finish()
}

fn no_stores_and_single_store() -> Outcome {
    let mut site = Site::with_parts(&[test_cluster::Part::Pd], "", |_, _| {});
    site.cluster.start_all();
    site.must_report(NoStores, "`ferrite server --join`");
    site.cluster.add_store();
    site.write();
    site.must_report(SingleStore, "Add two more");
    (0..2).for_each(|_| site.cluster.add_store().must_be_ready());
    site.finish()
}

fn regions_unavailable() -> Outcome {
    let mut site = Site::start("");
    (1..3).for_each(|node| site.restart(node, ONLY_PD));
    site.must_report(RegionsUnavailable, "Start the stores that are down");
    (1..3).for_each(|node| site.restart(node, &[]));
    site.finish()
}

fn regions_unavailable_for_good() -> Outcome {
    let mut site = Site::start("");
    site.must_have_equal_replicas();
    let mut lost = [1, 2].map(|node| site.cluster.nodes[node].store_id());
    lost.sort_unstable();
    let lost = format!("{},{}", lost[0], lost[1]);
    (1..3).for_each(|node| site.restart(node, ONLY_PD));
    site.must_report(
        RegionsUnavailable,
        &format!("`ferrite ctl unsafe-recover --lost-stores {lost}`"),
    );
    assert!(
        site.retry(&["unsafe-recover", "--lost-stores", &lost, "--yes"])
            .contains("done:")
    );
    site.ctl(&["put", "at", "once"]);
    for node in 1..3 {
        std::fs::remove_dir_all(site.cluster.nodes[node].data_dir().join("store")).expect("remove the store");
        site.restart(node, &[]);
    }
    site.finish()
}

/// The kills stand for those of the kernel, which end when the node gets more memory.
fn crash_loop() -> Outcome {
    let mut site = Site::start("");
    for _ in 0..dashboard::CRASH_LOOP_CRASHES {
        site.cluster.restart_with(2, &[]);
        site.write();
    }
    site.must_report(CrashLoop, "out-of-memory kills");
    site.finish()
}
