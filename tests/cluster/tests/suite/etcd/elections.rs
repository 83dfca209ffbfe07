//! Owner election as TiDB does it: each candidate attaches a key under the election's prefix to a lease, and the oldest key wins.

use futures::{StreamExt, stream};
use proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as Op;
use tokio::sync::mpsc;

use super::*;

/// The lease TTL in seconds.
const TTL: i64 = 4;

/// Registers a candidate with a lease, and returns the creation revision of its key.
async fn campaign(client: &Client, lease: i64) -> i64 {
    let key = Bytes::from(format!("owner/{lease:x}"));
    let put = PutRequest {
        key: key.clone(),
        lease,
        ..PutRequest::default()
    };
    let get = RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    };
    let op = |request| vec![RequestOp { request: Some(request) }];
    let txn = TxnRequest {
        compare: vec![Compare {
            key,
            target: CompareTarget::Create as i32,
            target_union: Some(TargetUnion::CreateRevision(0)),
            ..Compare::default()
        }],
        success: op(Op::RequestPut(put)),
        // The key exists if an earlier attempt was applied but its response was lost.
        failure: op(Op::RequestRange(get)),
    };
    let answer = client.must_txn(txn).await;
    match answer.responses.into_iter().next().and_then(|reported| reported.response) {
        Some(response_op::Response::ResponseRange(mine)) => mine.kvs[0].create_revision,
        _ => answer.header.expect("a header").revision,
    }
}

/// Returns the lease of the oldest key.
async fn owner(client: &Client) -> Option<i64> {
    let candidates = client.must_read("owner/").await.kvs;
    candidates
        .into_iter()
        .min_by_key(|pair| pair.create_revision)
        .map(|pair| pair.lease)
}

/// Renews a lease until `stop`, reconnecting whenever the stream breaks. Returns the time of the last renewal.
async fn keep_alive(client: Client, lease: i64, mut stop: mpsc::Receiver<()>) -> MonoTime {
    loop {
        let (sender, receiver) = mpsc::channel(1);
        let requests = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let answers = LeaseClient::new(client.channel().await).lease_keep_alive(requests).await;
        let Ok(answers) = answers else { continue };
        let mut answers = answers.into_inner();
        loop {
            let sent = MonoTime::now();
            if sender.send(LeaseKeepAliveRequest { id: lease }).await.is_err() {
                break;
            }
            match answers.message().await {
                Ok(Some(answer)) => assert_eq!(answer.ttl, TTL, "the lease was lost"),
                _ => break,
            }
            tokio::select! {
                _ = stop.recv() => return sent,
                () = tokio::time::sleep(Duration::from_millis(500)) => {}
            }
        }
        client.next.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for elections, or for stores to count as down"]
async fn owner_survives_leader_failures_and_is_replaced_when_its_lease_expires() {
    let mut cluster = members(3);
    let client = Client::new(&cluster);
    let (first, second) = (client.must_grant(TTL).await, client.must_grant(TTL).await);
    let (stop_first, stops) = mpsc::channel(1);
    let first_lives = tokio::spawn(keep_alive(Client::new(&cluster), first, stops));
    let (_stop_second, stops) = mpsc::channel(1);
    let _second_lives = tokio::spawn(keep_alive(Client::new(&cluster), second, stops));
    let (won, lost) = (campaign(&client, first).await, campaign(&client, second).await);
    assert!(won < lost);
    for _ in 0..2 {
        let leads = must_lead(&cluster, &[0, 1, 2]).await;
        cluster.nodes[leads].kill();
        let until = MonoTime::now() + Duration::from_secs(TTL as u64 + 1);
        while MonoTime::now() < until {
            assert_eq!(owner(&client).await, Some(first), "it lives and was kept alive");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        cluster.nodes[leads].start();
        cluster.nodes[leads].must_be_ready();
    }
    stop_first.send(()).await.expect("it runs");
    let last = first_lives.await.expect("it ends");
    let deadline = MonoTime::now() + TIMEOUT;
    while owner(&client).await == Some(first) {
        assert!(MonoTime::now() < deadline, "the lease never ends");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let lasted = MonoTime::now().since(last);
    assert!(
        lasted >= Duration::from_secs(TTL as u64),
        "the lease ended early, after {lasted:?}"
    );
    assert_eq!(owner(&client).await, Some(second));
    println!("the owner changed {lasted:?} after its last sign of life, with a lease of {TTL} s");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_keeps_pairs_and_leases_over_a_restart() {
    let mut cluster = members(1);
    let client = Client::new(&cluster);
    let lease = client.must_grant(TTL).await;
    client.try_put("a", "1", 0).await.expect("it leads");
    client.try_put("b", "2", lease).await.expect("it leads");
    let before = client.must_read("a").await;
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].must_be_ready();
    assert_eq!(client.must_read("a").await.kvs, before.kvs);
    assert_eq!(client.must_read("b").await.kvs.len(), 1, "the lease has its whole time again");
    let deadline = MonoTime::now() + TIMEOUT;
    while !client.must_read("b").await.kvs.is_empty() {
        assert!(MonoTime::now() < deadline, "the lease never ends");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let gone = stream::iter([LeaseKeepAliveRequest { id: lease }]).chain(stream::pending());
    let answers = LeaseClient::new(client.channel().await)
        .lease_keep_alive(gone)
        .await
        .expect("a stream");
    let answer = answers.into_inner().message().await.expect("an answer").expect("one");
    assert_eq!((answer.id, answer.ttl), (lease, 0));
}
