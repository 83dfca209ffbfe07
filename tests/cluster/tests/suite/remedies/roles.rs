//! The remedies for an interrupted switchover, and for the fenced keys that it leaves.

use client::{ClientOptions, ErrorCode, RawClient};
use dashboard::Condition::{self, *};
use test_cluster::Cluster;
use testkit::Process;

use super::site::printed;
use super::{Outcome, Site};

cases! {
    long cluster_fenced: SwitchoverUnfinished, ClusterFenced, Standby;
    long keys_fenced: SwitchoverUnfinished, KeysFenced, Standby;
}

fn cluster_fenced() -> Outcome {
    switch_over_and_back(&[&[]], ClusterFenced, "standby follow")
}

fn keys_fenced() -> Outcome {
    let both_kinds = [&["--raw", "--prefix", "remedy/"][..], &["--txn", "--prefix", "remedy/"]];
    switch_over_and_back(&both_kinds, KeysFenced, "Point the applications")
}

fn switch_over_and_back(selections: &[&[&str]], fenced: Condition, advice: &str) -> Outcome {
    let (mut site, other) = (Site::start(""), Cluster::one_short(&[]));
    let [here, there] = [&site.cluster, &other].map(|cluster| cluster.endpoints().join(","));
    let follow = |site: &Site, name: &str, target: &Cluster, source: &str| {
        let processes = Vec::from_iter(selections.iter().enumerate().map(|(index, keys)| {
            let args = [&["standby", "follow", "--from", source], *keys].concat();
            background(site, &format!("{name}-{index}"), target, &args)
        }));
        let is_ready = || printed(&target.ctl(&["standby", "switch-over", "--from", source])).contains("pass --yes");
        target.wait_until("the standby has caught up", is_ready).unwrap();
        processes
    };
    let _forward = follow(&site, "forward", &other, &here);

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime
        .block_on(RawClient::connect(&site.cluster.endpoints(), ClientOptions::default()))
        .unwrap();
    let is_fenced = || {
        let written = runtime.block_on(client.put("remedy/probe", "1"));
        written.is_err_and(|error| error.last_code() == Some(ErrorCode::Fenced))
    };
    let switch_over = ["standby", "switch-over", "--from", &here, "--yes"];
    let mut command = background(&site, "switch-over", &other, &switch_over);
    while command.try_wait().unwrap().is_none() && !is_fenced() {}
    command.kill();
    site.must_report(SwitchoverUnfinished, "switch-over` in that cluster");
    site.until("the target reports the switchover", |_| {
        printed(&other.ctl(&["status"]))
            .contains("switch-over` in this cluster")
            .then_some(())
    });
    let repeated = other.ctl(&switch_over);
    assert!(repeated.status.success(), "{}", printed(&repeated));
    site.until("the target is healthy", |_| {
        other.ctl(&["status"]).status.success().then_some(())
    });

    let reason = site.must_report(fenced, advice);
    assert!(reason.message.contains(&there), "{reason:?}");
    let _backward = follow(&site, "backward", &site.cluster, &there);
    let reason = site.must_report(Standby, "standby switch-over");
    site.follow(&reason, "standby switch-over", &["--from", &there, "--yes"]);
    site.finish()
}

fn background(site: &Site, name: &str, cluster: &Cluster, args: &[&str]) -> Process {
    Process::start(name, &mut cluster.new_ctl().args(args).into_command(), site.dir()).unwrap()
}
