//! Upgrades that have begun. `cargo xtask cluster remedies` builds the previous release, from which one case starts.

use dashboard::Condition::*;

use super::{Outcome, Site};

cases! {
    quick upgrade_unfinished: UpgradeUnfinished;
    long mixed_versions: MixedVersions;
}

fn upgrade_unfinished() -> Outcome {
    let mut site = Site::stopped("", |launch, _| {
        launch
            .wrapper
            .extend(["env", "FERRITE_TEST_PREVIOUS_LEVEL=1"].map(String::from))
    });
    site.boot();
    let reason = site.must_report(UpgradeUnfinished, "Run");
    site.follow(&reason, "upgrade finish", &["--wait", "2m"]);
    site.finish()
}

/// Starts the previous release.
fn released_site() -> Site {
    let binary = std::env::var("FERRITE_RELEASED").expect("set FERRITE_RELEASED, or run `cargo xtask cluster remedies`");
    let mut site = Site::stopped("", |_, _| {});
    site.cluster.nodes.iter_mut().for_each(|node| node.set_binary(&binary));
    site.boot();
    site
}

fn upgrade(site: &mut Site, node: usize) {
    site.cluster.nodes[node].set_binary(test_cluster::ferrite());
    site.restart(node, &[]);
    site.write();
}

fn mixed_versions() -> Outcome {
    let mut site = released_site();
    upgrade(&mut site, 0);
    site.must_report(MixedVersions, "Upgrade the remaining nodes");
    (1..3).for_each(|node| upgrade(&mut site, node));
    site.finish()
}
