//! An import that sends sorted files, while a log and a standby follow.

use super::super::point_in_time::restore;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_log_and_a_standby_get_the_rows_of_imported_files() {
    let (source, target, backups) = (Cluster::one_short(&[]), Cluster::one_short(&[]), Backups::new());
    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    let [url, file] = ["log", "rows.csv"].map(|name| backups.at(name));
    primary.put_both("k0000", "earlier").await;
    primary.split("k1000").await;
    let followers = [follow_log(&source, &url, &[]), follow_source(&target, &source, &["--txn"])];
    let catch_up = async || {
        must_catch_up(STANDBY, &standby, &primary).await;
        must_catch_up(CONTINUOUS_BACKUP, &primary, &primary).await
    };
    catch_up().await;
    let rows = (0..2000).map(|number| format!("k{number:04},{number:0400}\n"));
    std::fs::write(&file, format!("key,value\n{}", rows.collect::<String>())).unwrap();
    must_succeed(&source, &["data", "import", &file]);
    let (imported, after) = (primary.txn_pairs().await, catch_up().await.0.to_string());
    assert_eq!(imported.len(), 2000);
    let listed = breaks::list(&Connections::new(primary.txn.pd()), &all_keys()).await.unwrap();
    assert!(listed.breaks.iter().all(|event| event.cause() != breaks::Cause::Ingestion));
    for follower in followers {
        must_stop(follower);
    }

    must_succeed(&target, &["standby", "promote", "--force", "--yes"]);
    assert!(standby.txn_pairs().await == imported);
    primary.put_both("k0000", "later").await;
    must_succeed(&source, &restore(&url, &after, &["--yes"]));
    assert!(primary.txn_pairs().await == imported);
}
