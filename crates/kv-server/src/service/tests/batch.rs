//! `BatchCommands` streams.

use super::*;
use net::limits::STREAM_COMMANDS_MAX;
use proto::tikvpb::BatchCommandsEmptyRequest;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};

fn get(name: &str) -> Request {
    Request::RawGet(RawGetRequest {
        context: Some(context(V1).into()),
        key: text(name),
        ..Default::default()
    })
}

fn put(name: &str, value: &str) -> Request {
    Request::RawPut(RawPutRequest {
        context: Some(context(V1).into()),
        key: text(name),
        value: text(value),
        ..Default::default()
    })
}

#[tokio::test]
async fn responses_carry_the_ids_of_their_commands() {
    let store = Fixture::new(V1);
    for n in 0..100 {
        store.put(&n.to_string(), &format!("v{n}")).await;
    }
    // Like a real client, use unordered ids and request the same key twice.
    let messages: Messages = (0..10)
        .map(|m| {
            (0..20)
                .map(|n| (10_000 - m * 100 - n, get(&(m * 10 + n / 2).to_string())))
                .collect()
        })
        .collect();
    let expected: BTreeMap<u64, String> = (0..10)
        .flat_map(|m| (0..20).map(move |n| (10_000 - m * 100 - n, format!("v{}", m * 10 + n / 2))))
        .collect();
    let answers = batched(&store.service, messages).await;
    assert_eq!(answers.len(), 200);
    for (id, answer) in answers {
        let Some(Answer::RawGet(answer)) = answer else {
            panic!("unexpected response: {answer:?}")
        };
        assert_eq!(answer.value, expected[&id], "{id}");
    }
}

#[tokio::test]
async fn ready_responses_share_a_message() {
    let store = Fixture::new(V1);
    let commands = (0..600).map(|id| (id, get("k"))).collect();
    let stream = futures::stream::iter([Ok(message(commands))]);
    let messages: Vec<_> = batch_stream(store.service.handlers.clone(), stream)
        .map(|m| m.expect("ends well"))
        .collect()
        .await;
    let sizes: Vec<usize> = messages.iter().map(|message| message.responses.len()).collect();
    assert_eq!(sizes, [256, 256, 88]);
    assert!(messages.iter().all(|message| message.transport_layer_load == 0));
}

#[tokio::test]
async fn large_values_of_batched_gets_are_sent_in_several_messages() {
    let store = Fixture::new(V1);
    store.put("k", &"v".repeat(net::limits::BATCH_RESPONSE_BYTES * 3 / 5)).await;
    let commands = (0..7).map(|id| (id, get("k"))).collect();
    let stream = futures::stream::iter([Ok(message(commands))]);
    let ids: Vec<Vec<u64>> = batch_stream(store.service.handlers.clone(), stream)
        .map(|m| m.expect("ends well").request_ids)
        .collect()
        .await;
    assert_eq!(ids, [&[0, 1][..], &[2, 3], &[4, 5], &[6]]);
}

#[tokio::test]
async fn a_stream_that_is_not_read_runs_only_the_gets_of_its_next_message() {
    let store = Fixture::new(V1);
    store.put("k", &"v".repeat(net::limits::BATCH_RESPONSE_BYTES)).await;
    let commands = (0..256).map(|id| (id, get("k"))).collect();
    let mut answers = batch_stream(store.service.handlers.clone(), futures::stream::iter([Ok(message(commands))]));
    let first = answers.next().await.expect("an answer").expect("ends well");
    assert_eq!(first.request_ids, [0]);

    store.put("k", "later").await;
    let rest = answers.next().await.expect("an answer").expect("ends well");
    let ran_later = |answer: &Option<Answer>| matches!(answer, Some(Answer::RawGet(get)) if get.value == "later");
    assert_eq!(rest.responses.iter().filter(|answer| ran_later(&answer.cmd)).count(), 255);
}

/// Each get in a batch has its own result, which depends on its key, column family and region.
#[tokio::test]
async fn batched_gets_fail_independently() {
    let store = Fixture::new(V1);
    store.put("k", "v").await;
    let with = |change: &dyn Fn(&mut RawGetRequest)| {
        let mut request = RawGetRequest {
            context: Some(context(V1).into()),
            key: text("k"),
            ..Default::default()
        };
        change(&mut request);
        Request::RawGet(request)
    };
    let region_of = |request: &mut RawGetRequest, id| request.context.as_mut().expect("given").region_id = id;
    let commands = vec![
        (1, with(&|_| {})),
        (2, with(&|request| request.cf = "none such".to_owned())),
        (3, with(&|request| request.key = text("absent"))),
        (4, with(&|request| region_of(request, 999))),
        (5, with(&|request| region_of(request, 999))),
        (6, put("l", "w")),
        (7, with(&|_| {})),
    ];
    let mut seen: Vec<_> = batched(&store.service, vec![commands]).await;
    seen.sort_by_key(|(id, _)| *id);
    let seen: Vec<String> = seen
        .into_iter()
        .map(|(id, answer)| match answer {
            Some(Answer::RawGet(RawGetResponse {
                region_error: Some(_), ..
            })) => format!("{id} region"),
            Some(Answer::RawGet(answer)) if !answer.error.is_empty() => format!("{id} {}", answer.error),
            Some(Answer::RawGet(answer)) if answer.not_found => format!("{id} absent"),
            Some(Answer::RawGet(answer)) => format!("{id} {}", String::from_utf8_lossy(&answer.value)),
            other => format!("{id} {}", matches!(other, Some(Answer::RawPut(_)))),
        })
        .collect();
    let wanted = [
        "1 v",
        "2 no such column family for raw data",
        "3 absent",
        "4 region",
        "5 region",
        "6 true",
        "7 v",
    ];
    assert_eq!(seen, wanted);
}

#[tokio::test]
async fn empty_and_unknown_commands_are_answered() {
    let store = Fixture::new(V1);
    let empty = |test_id, delay_time| Request::Empty(BatchCommandsEmptyRequest { test_id, delay_time });
    let commands = vec![
        (1, empty(11, 0)),
        (2, Request::Gc(Default::default())),
        (3, empty(33, 1)),
        (4, get("k")),
        (5, Request::Coprocessor(Default::default())),
    ];
    let answers: BTreeMap<_, _> = batched(&store.service, vec![vec![], commands]).await.into_iter().collect();
    assert_eq!(answers.len(), 5);
    assert!(matches!(&answers[&5], Some(Answer::Coprocessor(answer)) if answer.other_error.contains("not supported")));
    assert!(matches!(&answers[&1], Some(Answer::Empty(answer)) if answer.test_id == 11));
    assert!(matches!(&answers[&2], Some(Answer::Gc(answer)) if answer.error.is_some()));
    assert!(matches!(&answers[&3], Some(Answer::Empty(answer)) if answer.test_id == 33));
    assert!(matches!(&answers[&4], Some(Answer::RawGet(answer)) if answer.not_found));
}

#[tokio::test]
async fn id_and_command_counts_must_match() {
    let store = Fixture::new(V1);
    let mut broken = message(vec![(1, get("k"))]);
    broken.request_ids.push(2);
    let stream = futures::stream::iter([Ok(broken)]);
    let ended: Vec<_> = batch_stream(store.service.handlers.clone(), stream).take(1).collect().await;
    let status = ended[0].as_ref().expect_err("the stream ends");
    assert_eq!(
        (status.code(), status.message()),
        (tonic::Code::InvalidArgument, "1 commands with 2 ids")
    );
}

#[tokio::test]
async fn a_fast_command_overtakes_a_slow_one() {
    let kv = SlowKv::new(false);
    let service = service(kv.clone(), V1);
    let stream = futures::stream::iter([Ok(message(vec![(1, put("k", "v")), (2, get("other"))]))]);
    let mut answers = batch_stream(service.handlers.clone(), stream);
    let first = answers.next().await.expect("an answer").expect("ends well");
    assert_eq!(first.request_ids, [2]);
    assert!(futures::poll!(answers.next()).is_pending(), "the put waits for replication");
    kv.release();
    let second = answers.next().await.expect("an answer").expect("ends well");
    assert_eq!(second.request_ids, [1]);
    assert!(answers.next().await.is_none(), "the stream ends with its last answer");
}

/// An endless stream that counts the messages read from it.
struct Endless {
    read: Arc<AtomicUsize>,
}

impl futures::Stream for Endless {
    type Item = Result<BatchCommandsRequest, Status>;
    fn poll_next(self: Pin<&mut Self>, _: &mut std::task::Context<'_>) -> std::task::Poll<Option<Self::Item>> {
        let id = self.read.fetch_add(1, Ordering::Relaxed) as u64;
        std::task::Poll::Ready(Some(Ok(message(vec![(id, put(&id.to_string(), "v"))]))))
    }
}

#[tokio::test]
async fn a_stream_is_not_read_while_too_many_commands_wait() {
    let kv = SlowKv::new(false);
    let service = service(kv.clone(), V1);
    let read = Arc::new(AtomicUsize::new(0));
    let mut answers = batch_stream(service.handlers.clone(), Endless { read: read.clone() });
    for _ in 0..10 {
        // Poll repeatedly. No command completes, so the stream must stop reading at its limit.
        assert!(futures::poll!(answers.next()).is_pending());
    }
    assert_eq!(kv.held(), STREAM_COMMANDS_MAX);
    let taken = read.load(Ordering::Relaxed);
    assert!(taken <= STREAM_COMMANDS_MAX + 1, "{taken} messages were read");
    for _ in 0..5 {
        kv.release();
    }
    let mut answered = 0;
    while answered < 5 {
        answered += answers.next().await.expect("an answer").expect("ends well").responses.len();
    }
    assert!(futures::poll!(answers.next()).is_pending());
    assert_eq!(kv.held(), STREAM_COMMANDS_MAX, "one command is read for each response");
}

/// Writes continue after the client disconnects, and release their latches.
#[tokio::test]
async fn a_dropped_stream_releases_its_latches() {
    let kv = SlowKv::new(false);
    let service = service(kv.clone(), V1);
    let stream = futures::stream::iter([Ok(message(vec![(1, put("k", "v"))]))]);
    let mut answers = batch_stream(service.handlers.clone(), stream);
    assert!(futures::poll!(answers.next()).is_pending());
    drop(answers);
    kv.release();
    let request = RawCasRequest {
        context: Some(context(V1).into()),
        key: text("k"),
        value: text("w"),
        previous_value: text("v"),
        ..Default::default()
    };
    let mut swap = service.raw_compare_and_swap(tonic::Request::new(request));
    assert!(futures::poll!(&mut swap).is_pending(), "its write waits for an answer");
    let view = engine::kv::memory::TERM;
    assert_eq!(
        *kv.terms.lock(),
        [0, view],
        "a swap writes only in the term of its read; a put writes in any term"
    );
    kv.release();
    assert!(swap.await.expect("ends well").into_inner().succeed);
}
