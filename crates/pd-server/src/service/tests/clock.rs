//! The map between timestamps and clock times, as the Rust client gets it.

use std::time::Duration;

use base::WallTime;
use base::clock_map::JumpCause;

use super::*;

async fn must_connect(address: std::net::SocketAddr) -> client::Pd {
    let endpoints = [address.to_string()];
    client::Pd::connect(&endpoints, Duration::from_secs(60)).await.unwrap()
}

#[tokio::test]
async fn a_raised_tso_is_a_break_and_its_timestamps_have_clock_times() {
    let pd = TestPd::start().await;
    let client = must_connect(pd.address).await;
    let before = WallTime::now();
    let above = Ts::compose(before.0 + 3_600_000, 0);
    let Ok(pd::Reply::Timestamps { last: ts, .. }) = ask(pd.pd.handle(), pd::Request::RaiseTso { above }).await else {
        panic!("a raise issues a timestamp")
    };
    let map = client.clock_map().await.unwrap();
    assert!(
        (before.0 - 500..WallTime::now().0 + 500).contains(&map.time_of(ts).0),
        "{map:?}"
    );
    let raise = map.jumps().iter().find(|jump| jump.is_break()).unwrap();
    assert!(
        raise.cause == JumpCause::Raise && raise.skipped().contains(&above),
        "{raise:?}"
    );
}
