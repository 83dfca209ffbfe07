//! Tests that a client which reads slowly, or not at all, leaves memory to the others.

use futures::FutureExt as _;
use prost::Message as _;

use super::*;
use crate::budget::{Memory, SHARES, Share};

const SHARE_BYTES: usize = MEMORY_BYTES / SHARES;

async fn slow_reader(rig: &Rig) -> Commands {
    let endpoint = Dialer::plain().endpoint(&rig.port.address.to_string()).unwrap();
    Commands::open(Dialer::plain().connect_lazy(endpoint.initial_stream_window_size(64u32 << 10))).await
}

fn take_free_shares(budget: &Budget) -> Vec<Memory> {
    std::iter::from_fn(|| Share::of(budget).try_reserve(SHARE_BYTES)).collect()
}

#[test]
fn a_connection_neither_holds_nor_queues_for_more_than_its_share() {
    let budget = Budget::new(MEMORY_BYTES);
    let share = Share::of(&budget);
    assert!(share.try_reserve(2 * SHARE_BYTES).is_none());
    let _held = share.reserve(2 * MEMORY_BYTES).now_or_never().unwrap();
    let mut waiting = Box::pin(share.reserve(MEMORY_BYTES));
    assert!(waiting.as_mut().now_or_never().is_none());
    assert_eq!(take_free_shares(&budget).len(), SHARES - 1);
}

#[tokio::test]
async fn batches_do_not_wait_for_the_memory_that_others_hold() {
    let (rig, large) = (
        Rig::start().await,
        Bytes::from_iter((0..400_000u32).map(|at| (at % 251) as u8)),
    );
    let _held = take_free_shares(&rig.entry.shared.budget);
    let mut commands = rig.commands().await;
    let stores = [REMOTE, OTHER, LOCAL, REMOTE, OTHER];
    (0..)
        .zip(stores)
        .for_each(|(id, store)| commands.send([command(id, store, large.clone())]));
    for id in 0..stores.len() as u64 {
        let response = tokio::time::timeout(Duration::from_secs(60), commands.get(id)).await;
        assert!(response.unwrap().value == large);
    }
    commands.requests.close_channel();
    assert_eq!(
        commands.responses.message().await.unwrap(),
        None,
        "no command is answered again"
    );
}

#[test]
fn the_ids_of_a_batch_are_found_in_pieces_of_any_size() {
    let response = |value: Vec<u8>| {
        let cmd = Some(Reply::RawGet(RawGetResponse {
            value: value.into(),
            ..Default::default()
        }));
        batch_commands_response::Response { cmd }
    };
    let batch = BatchCommandsResponse {
        responses: vec![response(vec![0x12; 300]), Default::default(), response(vec![0xff; 5])],
        request_ids: vec![1, 300, u64::MAX],
        transport_layer_load: 1000,
        health_feedback: Some(HealthFeedback::default()),
    };
    let framed = wire::framed(&batch.encode_to_vec());
    for size in 1..=framed.len() {
        let mut finder = wire::IdFinder::default();
        framed.chunks(size).for_each(|piece| finder.push(piece));
        assert_eq!(Vec::from_iter(finder.ids()), batch.request_ids, "{size}");
    }
}

#[tokio::test]
async fn a_client_that_stops_reading_loses_its_stream_when_others_need_its_memory() {
    let rig = Rig::start().await;
    let (mut stalled, budget) = (slow_reader(&rig).await, &rig.entry.shared.budget);
    stalled.send([command(1, REMOTE, vec![7; SHARE_BYTES * 3 / 4])]);
    while take_free_shares(budget).len() == SHARES {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let (_held, share) = (take_free_shares(budget), Share::of(budget));
    tokio::time::timeout(Duration::from_secs(60), share.reserve(SHARE_BYTES))
        .await
        .unwrap();
    let ended = stalled.responses.message().await.unwrap_err();
    assert!(matches!(ended.code(), Code::Unavailable | Code::Internal), "{ended}");
}
