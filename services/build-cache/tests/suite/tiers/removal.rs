//! A purge reaches every server. An outage of a tier neither hides a failed one nor lets a write-once entry be replaced.

use std::fs;

use build_cache::proto::reapi::action_cache_client::ActionCacheClient;
use build_cache::proto::reapi::{GetActionResultRequest, UpdateActionResultRequest};
use test_cluster::Cluster;

use crate::common::{digest, fresh, wait_until};
use crate::tiers::bucket::{Bucket, Fault};
use crate::tiers::{Site, cluster_tier, files, folder, tier_stat};

/// Makes the tier fail, by putting a file in the place of its directory.
fn break_tier(site: &Site) {
    let tier = site.dir.path().join("tier");
    fs::rename(tier.join("shared"), tier.join("away")).expect("renames");
    fs::write(tier.join("shared"), b"").expect("writes");
}

fn repair_tier(site: &Site) {
    let tier = site.dir.path().join("tier");
    fs::remove_file(tier.join("shared")).expect("removes");
    fs::rename(tier.join("away"), tier.join("shared")).expect("renames");
}

#[test]
fn a_purge_fails_until_the_tier_confirms_it() {
    let site = Site::new(folder("write-back"));
    let server = site.server("a");
    assert_eq!(server.status("PUT", "/ci/gradle/00", b"bad"), 200);
    wait_until("it is sent", || tier_stat(&server, "queued") == 0);
    break_tier(&site);
    assert_eq!(server.status("DELETE", "/admin/key/ci/gradle/00", b""), 503);
    repair_tier(&site);
    assert_eq!(server.status("DELETE", "/admin/key/ci/gradle/00", b""), 200);
    assert_eq!(server.status("GET", "/ci/gradle/00", b""), 404);
}

#[test]
fn a_purge_reaches_the_disks_of_running_and_stopped_servers() {
    let cluster = Cluster::one(&[]);
    assert_purges_reach_every_disk(&Site::new(|_| cluster_tier(&cluster, "")));
}

#[test]
fn a_purge_reaches_the_servers_of_a_directory() {
    assert_purges_reach_every_disk(&Site::new(folder("write-back")));
}

#[test]
fn a_purge_reaches_the_servers_of_a_bucket() {
    let bucket = Bucket::start(Fault::None);
    assert_purges_reach_every_disk(&Site::new(|_| bucket.section()));
}

#[test]
fn a_purge_reaches_the_servers_of_an_http_upstream() {
    let (_dir, central) = fresh("");
    assert_purges_reach_every_disk(&Site::new(|_| {
        format!("[upstream]\nurl = \"{}/dav/shared\"\n", central.url())
    }));
}

#[test]
fn a_purge_reaches_a_reader_that_may_not_list_the_bucket() {
    let (bucket, path) = (Bucket::start(Fault::NoListing), "/ci/gradle/00");
    let mut site = Site::new(|_| bucket.section());
    let writer = site.server("writer");
    site.tiers += "mode = \"read\"\n";
    let reader = site.server("reader");
    assert_eq!(writer.status("PUT", path, b"bad"), 200);
    wait_until("it is shared", || reader.status("GET", path, b"") == 200);
    assert_eq!(writer.status("DELETE", &format!("/admin/key{path}"), b""), 200);
    wait_until("it is purged", || reader.status("GET", path, b"") == 404);
}

#[test]
fn an_overwritten_or_damaged_log_is_repaired_and_a_server_that_has_missed_purges_empties_its_disk() {
    let site = Site::new(folder("write-through"));
    let (server, log) = (site.server("a"), site.dir.path().join("tier/shared/purged/log.json"));
    let replace_log = |text: &str| {
        fs::write(log.with_extension("new"), text).expect("writes");
        fs::rename(log.with_extension("new"), &log).expect("renames");
    };
    let is_logged = |name: &str| {
        fs::read_to_string(&log)
            .expect("reads")
            .contains(&format!("/instance/{name}"))
    };
    assert_eq!(server.status("PUT", "/kept/gradle/00", b"good"), 200);
    assert_eq!(server.status("DELETE", "/admin/instance/one", b""), 200);
    replace_log(r#"{"dropped":"","entries":[]}"#);
    wait_until("the entry is written again", || is_logged("one"));
    replace_log("{");
    assert_eq!(server.status("DELETE", "/admin/instance/two", b""), 200);
    assert!(is_logged("one") && is_logged("two"));
    assert_eq!(server.stats()["store"]["blobs"], 1);
    drop(server);
    replace_log(r#"{"dropped":"7000000000000000/instance/unknown","entries":[]}"#);
    let server = site.server("a");
    wait_until("the disk is empty", || server.stats()["store"]["blobs"] == 0);
    assert_eq!(server.call("GET", "/kept/gradle/00", &[], b"").2, b"good");
}

fn assert_purges_reach_every_disk(site: &Site) {
    let [purging, running, stopped] = ["purging", "running", "stopped"].map(|name| site.server(name));
    let [key, instance, kept] = ["/ci/gradle/00", "/all/gradle/00", "/ci/gradle/01"];
    for path in [key, instance, kept] {
        assert_eq!(purging.status("PUT", path, b"value"), 200);
        for server in [&running, &stopped] {
            wait_until("it is shared", || server.status("GET", path, b"") == 200);
        }
    }
    drop(stopped);
    for purge in ["/admin/key/ci/gradle/00", "/admin/instance/all"] {
        wait_until("it is confirmed", || purging.status("DELETE", purge, b"") == 200);
    }
    for server in [running, site.server("stopped")] {
        for path in [key, instance] {
            wait_until("it is purged", || server.status("GET", path, b"") == 404);
        }
        assert_eq!(server.stats()["store"]["blobs"], 1, "the other entry stays");
    }
}

#[test]
fn a_purge_keeps_the_queued_upload_of_another_server_out_of_the_object_store() {
    let cluster = Cluster::one(&[]);
    let site = Site::new(|dir| folder("write-back")(dir) + cluster_tier(&cluster, "").as_str());
    let [purging, sending] = ["purging", "sending"].map(|name| site.server(name));
    let is_sent = |tier: usize| sending.stats()["tiers"][tier]["queued"] == 0;
    assert_eq!(sending.status("PUT", "/ci/gradle/01", b"good"), 200);
    wait_until("it is sent", || is_sent(0) && is_sent(1));
    break_tier(&site);
    assert_eq!(sending.status("PUT", "/ci/gradle/00", b"bad"), 200);
    // A failed purge is not in the log, so the other server keeps its copy, as it does until it polls after a confirmed one.
    wait_until("the upload is dropped", || {
        assert_eq!(purging.status("DELETE", "/admin/key/ci/gradle/00", b""), 503);
        is_sent(1)
    });
    repair_tier(&site);
    assert_eq!(files(&site.dir.path().join("tier")).len(), 1);
}

#[test]
fn an_nx_upload_during_an_outage_yields_to_the_first() {
    let (site, path) = (Site::new(folder("write-back")), "/v1/cache/1");
    let first = site.server("first");
    assert_eq!(first.status("PUT", path, b"first"), 200);
    wait_until("it is sent", || tier_stat(&first, "queued") == 0);
    break_tier(&site);
    assert_eq!(site.server("second").status("PUT", path, b"second"), 200);
    repair_tier(&site);
    let second = site.server("second");
    wait_until("the queue is empty", || tier_stat(&second, "queued") == 0);
    assert_eq!(second.call("GET", path, &[], b"").2, b"first");
}

#[test]
fn the_purge_of_an_instance_holds_in_an_upstream_cache() {
    let (_dir, central) = fresh("");
    let site = Site::new(|_| format!("[upstream]\nurl = \"{}/dav/shared\"\n", central.url()));
    let office = site.server("office");
    assert_eq!(office.status("PUT", "/ci/main/cache/00", b"bad"), 200);
    wait_until("it is sent", || tier_stat(&office, "sent") == 1);
    assert_eq!(office.status("DELETE", "/admin/instance/ci%2Fmain/", b""), 200);
    assert_eq!(office.status("GET", "/ci/main/cache/00", b""), 404);
}

#[test]
fn a_purge_fails_without_its_team_or_while_a_read_only_tier_has_the_entry() {
    let mut site = Site::new(folder("write-back"));
    let writer = site.server("writer");
    site.tiers = site.tiers.replace("write-back", "read");
    let reader = site.server("reader");
    assert_eq!(writer.status("PUT", "/v8/artifacts/ab?slug=team", b"bad"), 202);
    wait_until("it is sent", || tier_stat(&writer, "sent") == 1);
    assert_eq!(writer.status("DELETE", "/admin/key/v8/artifacts/ab", b""), 400);
    let statuses = [&reader, &writer, &reader].map(|server| server.status("DELETE", "/admin/key/v8/artifacts/ab?slug=team", b""));
    assert_eq!(statuses, [409, 200, 200]);
}

#[test]
fn the_purge_of_a_directory_or_a_url_fails_and_that_of_a_file_can_be_repeated() {
    let (_dir, server) = fresh("access.anonymous = 'admin'");
    let delete = |path: &str| server.status("DELETE", path, b"");
    for path in [
        "/ci/maven/v1.1/org.example/app.core/00cc/buildinfo.xml".to_owned(),
        format!("/ci/dav/a/b/c/{:064}", 1),
        format!("/ci/ccache/ab/{:031}", 1),
    ] {
        assert_eq!(server.status("PUT", &path, b"bad") / 100, 2);
        for (end, _) in path.match_indices('/').skip(1) {
            for wrong in [&path[..end], &path[..=end]] {
                assert_eq!(
                    [delete(wrong) / 100, delete(&format!("/admin/key{wrong}")) / 100],
                    [4; 2],
                    "{wrong}"
                );
            }
        }
        assert_eq!(delete(&format!("/admin/key/{}{path}", server.url())), 400);
        for wrong in ["ci/cache/", "ci/maven", &format!("{}/ci", server.url())] {
            assert_eq!(delete(&format!("/admin/instance/{wrong}")), 400, "{wrong}");
        }
        assert_eq!([(); 2].map(|()| delete(&format!("/admin/key{path}"))), [200; 2], "{path}");
        assert_eq!(server.status("GET", &path, b""), 404);
    }
    assert_eq!(server.status("PUT", "/cache/gradle/00", b"bad"), 200);
    assert_eq!([(); 2].map(|()| delete("/admin/instance/cache")), [200; 2]);
}

#[tokio::test]
async fn a_purge_finds_the_instance_of_a_grpc_client_that_has_extra_slashes() {
    let (_dir, server) = fresh("access.anonymous = 'admin'");
    let (mut actions, action) = (ActionCacheClient::new(server.channel()), digest(b"action"));
    for purge in [
        "/admin/instance/ci/main".to_owned(),
        format!("/admin/key/ci/main/ac/{}", action.hash),
    ] {
        let update = UpdateActionResultRequest {
            instance_name: "/ci/main/".into(),
            action_digest: Some(action.clone()),
            action_result: Some(Default::default()),
            ..Default::default()
        };
        let get = GetActionResultRequest {
            instance_name: update.instance_name.clone(),
            action_digest: Some(action.clone()),
            ..Default::default()
        };
        actions.update_action_result(update).await.expect("stores");
        actions.get_action_result(get.clone()).await.expect("is a hit");
        assert_eq!(server.status("DELETE", &purge, b""), 200);
        let miss = actions.get_action_result(get).await.expect_err(&purge);
        assert_eq!(miss.code(), tonic::Code::NotFound);
    }
}
