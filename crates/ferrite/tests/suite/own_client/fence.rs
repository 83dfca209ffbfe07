//! A limit on the commit timestamp fences a writer whose lease has expired.

use base::Ts;
use client::{ClientOptions, Error, TxnClient, TxnOptions};
use test_cluster::{self, Cluster};

#[tokio::test]
async fn no_protocol_commits_above_the_limit() {
    let cluster = Cluster::one(&[]);
    let options = ClientOptions {
        deadline: test_cluster::TIMEOUT,
        ..Default::default()
    };
    let client = TxnClient::connect(&cluster.endpoints(), options).await.expect("connect");
    let read = async || client.begin(TxnOptions::default()).get("k").await.expect("get");
    let async_commit = TxnOptions {
        one_phase: false,
        ..TxnOptions::default()
    };
    for options in [TxnOptions::default(), async_commit, TxnOptions::two_phase()] {
        // A causal transaction does not ask PD, so only the store can tell that the limit has passed.
        let options = TxnOptions { causal: true, ..options };
        let mut late = client.begin(options.clone());
        late.start_ts().await.expect("a start timestamp");
        late.limit_commit_ts(client.timestamp().await.expect("a timestamp"));
        late.put("k", "late").await.expect("put");
        let before = read().await;
        let outcome = late.commit().await;
        assert!(matches!(outcome, Err(Error::Aborted { .. })), "{options:?}: {outcome:?}");
        assert_eq!(read().await, before);

        let mut timely = client.begin(options);
        let start_ts = timely.start_ts().await.expect("a start timestamp");
        timely.limit_commit_ts(Ts::compose(start_ts.physical_ms() + 600_000, 0));
        timely.put("k", start_ts.to_string()).await.expect("put");
        timely.commit().await.expect("commit");
        assert_eq!(read().await, Some(start_ts.to_string().into()));
    }
}
