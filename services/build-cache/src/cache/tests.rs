//! Tests of uploads and their interaction with tiers.

use std::path::Path;

use super::*;
use blob_store::Content;
use futures::FutureExt as _;
use tokio_util::sync::CancellationToken;

const ID: Id<'_> = Id {
    key: Key([7; 32]),
    content: Content::Named,
    instance: "ci",
};

/// Over a tier that is a folder, and is sent to before an upload is answered. `options`: more of the tier.
fn cache(dir: &Path, options: &str) -> Cache {
    let dir = dir.display();
    let text = format!(
        "[store]\ndata-dir = \"{dir}/data\"\n[upstream]\nurl = \"file://{dir}/tier\"\nmode = \"write-through\"\n{options}"
    );
    let config: Config = toml::from_str(&text).expect("a configuration");
    let store = Store::open(config.store.to_store(config.server.memory_max)).expect("opens");
    let tiers = Tiers::start(&config, &store, &CancellationToken::new()).expect("starts");
    Cache::new(store, tiers, &config)
}

#[tokio::test]
async fn a_client_that_goes_away_takes_no_blob_from_the_tiers() {
    let dir = tempfile::tempdir().expect("a folder");
    let cache = cache(dir.path(), "");
    let put = cache.put(ID, Bytes::from_static(b"x"), Coding::Identity);
    assert!(put.now_or_never().is_none(), "waits for the tier");
    must_be_sent(&cache, &[ID], &dir.path().join("tier/named")).await;
}

/// To this folder, while these are used.
async fn must_be_sent(cache: &Cache, ids: &[Id<'_>], folder: &Path) {
    let sent = async {
        while !folder.exists() {
            cache.renew(ids).await.expect("looks");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), sent).await.expect("is sent");
}

/// No client would do it, since all are told that it is here. Under the name another server may have stored what is newer.
#[tokio::test]
async fn content_that_is_used_is_sent_again_before_a_tier_forgets_it() {
    let dir = tempfile::tempdir().expect("a folder");
    let (cache, tier) = (cache(dir.path(), "ttl = \"4s\"\n"), dir.path().join("tier"));
    let content = Id {
        key: Key::sha256(b"x"),
        content: Content::Sha256,
        ..ID
    };
    for id in [ID, content] {
        let put = cache.put(id, Bytes::from_static(b"x"), Coding::Identity).await;
        assert_eq!(put.expect("is stored"), 1);
    }
    std::fs::remove_dir_all(&tier).expect("was sent");
    must_be_sent(&cache, &[ID, content], &tier.join("cas")).await;
    assert_eq!(cache.tiers.drain(Duration::from_secs(60)).await, 0);
    assert!(!tier.join("named").exists());
}

/// Content that does not shrink, and the same as zstd.
fn noise() -> (Vec<u8>, Bytes) {
    let content: Vec<u8> = (0..100_000u64)
        .flat_map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes())
        .collect();
    let packed = Bytes::from(zstd::bulk::compress(&content, 1).expect("compresses"));
    (content, packed)
}

/// They hold all decoders that there are for who comes slowly.
#[tokio::test]
async fn slow_compressed_uploads_hold_up_no_others() {
    let dir = tempfile::tempdir().expect("a folder");
    let cache = cache(dir.path(), "");
    let (content, packed) = noise();
    let (start, rest) = (packed.slice(..2 * BATCH), packed.slice(2 * BATCH..));
    let mut slow = Vec::new();
    for _ in 0..=DECODERS {
        let mut incoming = cache.upload(ID, Some(content.len() as u64), Coding::Zstd).expect("begins");
        incoming.write(start.clone()).await.expect("takes it");
        slow.push(incoming);
    }
    assert_eq!(cache.decoders.available_permits(), 0);
    let mut waiting = cache.upload(ID, None, Coding::Zstd).expect("begins");
    waiting.write(start).await.expect("takes it");
    for mut last in [slow.pop().expect("many"), waiting] {
        last.write(rest.clone()).await.expect("takes it");
        assert_eq!(last.finish().await.expect("is stored"), content.len() as u64);
        assert!(cache.read(ID, u64::MAX).await.expect("reads").expect("is there") == content);
        assert!(cache.remove(ID).await.expect("removes"));
        slow.clear(); // the next one gets a decoder on its way
    }
    let small = Bytes::from(zstd::bulk::compress(b"small", 1).expect("compresses"));
    assert_eq!(cache.put(ID, small, Coding::Zstd).await.expect("is stored"), 5);
}

/// A large one would hold a thread for seconds.
#[test]
fn what_waited_for_a_decoder_takes_turns_with_others() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build();
    runtime.expect("starts").block_on(async {
        let dir = tempfile::tempdir().expect("a folder");
        let cache = cache(dir.path(), "");
        let _all = cache.decoders.try_acquire_many(DECODERS as u32).expect("are free");
        let mut incoming = cache.upload(ID, None, Coding::Zstd).expect("begins");
        let (_, packed) = noise();
        incoming.write(packed.clone()).await.expect("takes it");
        let (finish, mut turns) = (tokio::spawn(incoming.keep()), 0);
        while !finish.is_finished() {
            blocking(|| Ok::<_, Error>(())).await.expect("does nothing");
            turns += 1;
        }
        finish.await.expect("ends").expect("is stored");
        assert!(turns >= packed.len() / FRAME, "{turns} turns");
    });
}

/// It would take the room of what is there, for nothing.
#[tokio::test]
async fn what_cannot_be_the_content_does_not_wait_for_a_decoder() {
    let dir = tempfile::tempdir().expect("a folder");
    let cache = cache(dir.path(), "");
    let _all = cache.decoders.try_acquire_many(DECODERS as u32).expect("are free");
    let (content, packed) = noise();
    let mut incoming = cache.upload(ID, None, Coding::Zstd).expect("begins");
    let refused = incoming.write(Bytes::from(content)).await;
    assert!(matches!(refused, Err(Error::Compression)), "{refused:?}");
    let mut incoming = cache.upload(ID, Some(400_000), Coding::Zstd).expect("begins");
    let refused = incoming.write(packed).await;
    assert!(
        matches!(refused, Err(Error::Store(blob_store::Error::TooLarge { .. }))),
        "{refused:?}"
    );
}

#[tokio::test]
async fn empty_parts_of_an_upload_are_not_kept() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut incoming = cache(dir.path(), "").upload(ID, None, Coding::Identity).expect("begins");
    for _ in 0..10 {
        incoming.write(Bytes::new()).await.expect("takes it");
    }
    assert!(incoming.pending.is_empty());
}
