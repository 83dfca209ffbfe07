//! The `Coprocessor` RPC over rows that transactions wrote.

use copr::tipb::{self, ExecType};
use proto::coprocessor::{KeyRange, Request, Response, StoreBatchTask};

use super::*;

/// Timestamps of the transaction that fills the table, and of the reads.
const WRITTEN: u64 = 10;
const READ: u64 = 100;
const ROWS: u8 = 200;

fn row_key(id: u8) -> Bytes {
    [&b"t\x80\0\0\0\0\0\0\x01_r\x80\0\0\0\0\0\0"[..], &[id]].concat().into()
}

/// The text of a row. Those of the later rows are too long for a commit record.
fn text(id: u8) -> Vec<u8> {
    vec![id; 2 * usize::from(id)]
}

/// Puts a row of format 2 that has a text in column 2.
fn row(id: u8) -> Mutation {
    Mutation {
        key: row_key(id),
        value: [&[128, 0, 1, 0, 0, 0, 2][..], &(2 * u16::from(id)).to_le_bytes(), &text(id)]
            .concat()
            .into(),
        ..Default::default()
    }
}

async fn prewrite_rows(client: &mut TikvClient<Channel>, ids: std::ops::Range<u8>, start_version: u64) {
    let request = PrewriteRequest {
        primary_lock: row_key(ids.start),
        mutations: ids.map(row).collect(),
        ..prewrite("", "", start_version)
    };
    let response = client.kv_prewrite(request).await.expect("a response").into_inner();
    assert_eq!((response.region_error, response.errors), (None, vec![]));
}

async fn filled_table() -> TikvClient<Channel> {
    let mut client = TikvClient::new(connect(serve()).await);
    prewrite_rows(&mut client, 0..ROWS, WRITTEN).await;
    let request = CommitRequest {
        keys: (0..ROWS).map(row_key).collect(),
        ..commit("", WRITTEN, WRITTEN + 1)
    };
    let response = client.kv_commit(request).await.expect("a response").into_inner();
    assert_eq!((response.region_error, response.error), (None, None));
    client
}

fn range(start: u8, end: u8) -> KeyRange {
    KeyRange {
        start: row_key(start),
        end: row_key(end),
    }
}

/// `SELECT text FROM t LIMIT limit`, in key order or in reverse.
fn select(ranges: Vec<KeyRange>, desc: bool, limit: u64) -> Request {
    let column = tipb::ColumnInfo {
        column_id: 2,
        tp: 15,
        ..Default::default()
    };
    let scan = tipb::Executor {
        tbl_scan: Some(tipb::TableScan {
            columns: vec![column],
            desc,
            ..Default::default()
        }),
        ..Default::default()
    };
    let limit = tipb::Executor {
        tp: ExecType::Limit as i32,
        limit: Some(tipb::Limit {
            limit,
            ..Default::default()
        }),
        ..Default::default()
    };
    let plan = tipb::DagRequest {
        executors: vec![scan, limit],
        output_offsets: vec![0],
        ..Default::default()
    };
    Request {
        context: context(),
        tp: 103,
        data: prost::Message::encode_to_vec(&plan).into(),
        ranges,
        start_ts: READ,
        ..Default::default()
    }
}

async fn send(client: &mut TikvClient<Channel>, request: Request) -> Response {
    client.coprocessor(request).await.expect("a response").into_inner()
}

/// Checks the texts in a response, and returns the IDs of their rows.
fn ids(data: &[u8]) -> Vec<u8> {
    let response: tipb::SelectResponse = prost::Message::decode(data).expect("a response");
    assert_eq!(response.error, None);
    let mut ids = Vec::new();
    for mut datums in response.chunks.iter().map(|chunk| &chunk.rows_data[..]) {
        while datums.split_off_first().is_some() {
            let id = (prost::encoding::decode_varint(&mut datums).expect("a length") / 4) as u8;
            assert_eq!(datums.split_off(..2 * usize::from(id)), Some(&text(id)[..]));
            ids.push(id);
        }
    }
    ids
}

#[tokio::test]
async fn pages_cover_all_ranges_in_both_directions() {
    let mut client = filled_table().await;
    for desc in [false, true] {
        let (mut ranges, mut found, mut pages) = (vec![range(3, 90), range(100, 101), range(120, 255)], Vec::new(), 0);
        loop {
            let response = send(
                &mut client,
                Request {
                    paging_size: 20,
                    ..select(ranges.clone(), desc, 1000)
                },
            )
            .await;
            let page = ids(&response.data);
            let scanned = response
                .exec_details_v2
                .and_then(|details| details.scan_detail_v2)
                .expect("details");
            assert_eq!(scanned.processed_versions, page.len() as u64);
            found.extend(page);
            pages += 1;
            let Some(covered) = response.range else { break };
            for range in &mut ranges {
                if desc {
                    range.end = range.end.clone().min(covered.start.clone())
                } else {
                    range.start = range.start.clone().max(covered.end.clone())
                }
            }
            ranges.retain(|range| range.start < range.end);
        }
        if desc {
            found.reverse();
        }
        assert_eq!(found, (3..90).chain([100]).chain(120..ROWS).collect::<Vec<_>>());
        assert!(pages > 3, "{pages} pages");
    }
}

#[tokio::test]
async fn locks_and_timestamps_behave_as_for_a_scan() {
    let mut client = filled_table().await;
    prewrite_rows(&mut client, 210..211, 50).await;
    let mut read = async |limit, change: fn(&mut Context, &mut u64)| {
        let mut request = select(vec![range(198, 255)], false, limit);
        change(request.context.as_mut().expect("set"), &mut request.start_ts);
        send(&mut client, request).await
    };
    let blocked = read(9, |_, _| {}).await;
    let lock = blocked.locked.expect("the lock hides a row");
    assert_eq!((lock.key, lock.lock_version, blocked.data.len()), (row_key(210), 50, 0));
    assert_eq!(
        ids(&read(2, |_, _| {}).await.data),
        [198, 199],
        "the limit ends before the lock"
    );
    assert_eq!(ids(&read(9, |_, ts| *ts = 49).await.data), [198, 199]);
    assert_eq!(
        ids(&read(9, |context, _| context.resolved_locks = vec![50]).await.data),
        [198, 199]
    );
    assert_eq!(
        ids(&read(9, |context, _| context.committed_locks = vec![50]).await.data),
        [198, 199, 210]
    );
    assert_eq!(
        ids(&read(9, |context, ts| (context.stale_read, *ts) = (true, 40)).await.data),
        [198, 199]
    );
    let early = read(9, |_, ts| *ts = WRITTEN).await;
    assert!(early.exec_details_v2.is_some() && ids(&early.data).is_empty(), "{early:?}");
    let conflict = read(9, |context, _| context.set_isolation_level(IsolationLevel::RcCheckTs)).await;
    assert!(conflict.other_error.contains("write conflict"), "{conflict:?}");
}

#[tokio::test]
async fn batched_tasks_succeed_or_fail_by_themselves() {
    let mut client = filled_table().await;
    let task = |task_id, region_id| {
        let Context { region_epoch, peer, .. } = *context().expect("set");
        StoreBatchTask {
            region_id,
            region_epoch,
            peer,
            ranges: vec![range(7, 9)],
            task_id,
        }
    };
    let request = Request {
        tasks: vec![task(5, 1), task(6, 404)],
        ..select(vec![range(1, 3)], false, 9)
    };
    let message = BatchCommandsRequest {
        requests: vec![Command {
            cmd: Some(Cmd::Coprocessor(request)),
        }],
        request_ids: vec![1],
    };
    let mut stream = client
        .batch_commands(tokio_stream::iter([message]))
        .await
        .expect("a stream")
        .into_inner();
    let mut message = stream.next().await.expect("a message").expect("no status");
    let Some(Answer::Coprocessor(response)) = message.responses.remove(0).cmd else {
        panic!("another type of response")
    };
    assert_eq!(ids(&response.data), [1, 2]);
    let [served, missing] = &response.batch_responses[..] else {
        panic!("{response:?}")
    };
    assert_eq!((served.task_id, ids(&served.data)), (5, vec![7, 8]));
    assert!(
        missing.task_id == 6
            && missing
                .region_error
                .as_ref()
                .is_some_and(|error| error.region_not_found.is_some())
    );
}

#[tokio::test]
async fn a_row_is_absent_from_its_expiry_on_and_its_older_value_does_not_return() {
    let (mut client, expiry) = (filled_table().await, Ts::compose(1000, 0).0);
    let expiring = [5, 150].map(|id| Mutation {
        ferrite_expires_at: 1,
        ..row(id)
    });
    let request = PrewriteRequest {
        primary_lock: row_key(5),
        mutations: expiring.into(),
        try_one_pc: true,
        ..prewrite("", "", 20)
    };
    let response = client.kv_prewrite(request).await.expect("a response").into_inner();
    assert!((1..expiry).contains(&response.one_pc_commit_ts), "{response:?}");
    for (start_ts, expected) in [(expiry, vec![4, 6, 151]), (expiry - 1, vec![4, 5, 6, 150, 151])] {
        for desc in [false, true] {
            let request = Request {
                start_ts,
                ..select(vec![range(4, 7), range(150, 152)], desc, 9)
            };
            let mut found = ids(&send(&mut client, request).await.data);
            found.sort_unstable();
            assert_eq!(found, expected, "at {start_ts}");
        }
    }
}

#[tokio::test]
async fn invalid_requests_get_errors() {
    let mut client = filled_table().await;
    let valid = || select(vec![range(0, 255)], false, 9);
    let garbage = send(
        &mut client,
        Request {
            data: Bytes::from_static(b"\x12\x7f"),
            ..valid()
        },
    )
    .await;
    assert!(garbage.other_error.starts_with("malformed request"), "{garbage:?}");
    let unknown = send(&mut client, Request { tp: 101, ..valid() }).await;
    assert!(unknown.other_error.contains("type 101"), "{unknown:?}");
    let mut stale_epoch = valid();
    stale_epoch.context.as_mut().expect("set").region_epoch = Some(RegionEpoch { conf_ver: 1, version: 0 });
    let error = send(&mut client, stale_epoch).await.region_error;
    assert!(error.is_some_and(|error| error.epoch_not_match.is_some()));
}
