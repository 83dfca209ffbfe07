//! What scripts cost in requests, and what counts towards their time limit.

use super::*;

fn open_with_limit(memory: &Memory, time_max: Duration) -> Handle {
    let mut options = Options::default();
    options.scripts.time_max = time_max;
    let proxy = open_with(memory, options);
    proxy.database().stop_sweeper();
    proxy
}

#[tokio::test]
async fn a_script_reads_ahead_the_members_of_its_loop() {
    let memory = Memory::default();
    let proxy = open_with_limit(&memory, Duration::from_secs(600));
    let pairs = words(0..2000, |n| format!("{n} {n}"));
    let ids = format!("sadd ids {}", words(0..2000, |n| n.to_string()));
    proxy
        .pipeline(&[ids, format!("hset h {pairs}"), format!("zadd z {pairs}")])
        .await;
    // The second loop cannot be predicted.
    for (call, gets_max) in [
        ("'hexists','h',id", 20),
        ("'hexists','h',id*997%2000", 45),
        ("'zrem','z',id", 20),
    ] {
        let script = format!("local n=0 for _,id in ipairs(redis.call('smembers','ids')) do n=n+redis.call({call}) end return n");
        let before = memory.state().gets;
        assert_eq!(proxy.run(&format!("eval {} 0", script.replace(' ', "\t"))).await, "2000");
        let gets = memory.state().gets - before;
        assert!(gets < gets_max, "{gets} requests for {call}");
    }
}

#[tokio::test]
async fn an_outage_does_not_count_towards_the_time_limit() {
    const LIMIT: Duration = Duration::from_secs(2);
    let memory = Memory::default();
    let proxy = open_with_limit(&memory, LIMIT);
    memory.state().outage = Some((proxy.database().shared().layout.head(0, b"k"), LIMIT));
    assert_eq!(
        proxy
            .run("eval return(redis.call('incr','k')+redis.call('incr','k')) 0")
            .await,
        "3"
    );
    assert_eq!(memory.state().outage, None);
}
