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

/// Returns a cache with a write-through tier in a directory. `options` are added to the tier's section.
async fn cache(dir: &Path, options: &str) -> Cache {
    let dir = dir.display();
    let text = format!(
        "[store]\ndata-dir = \"{dir}/data\"\n[upstream]\nurl = \"file://{dir}/tier\"\nmode = \"write-through\"\n{options}"
    );
    let config: Config = toml::from_str(&text).expect("a configuration");
    let store = Store::open(config.store.to_store(config.server.memory_max)).expect("opens");
    let tiers = Tiers::start(&config, &store, &CancellationToken::new())
        .await
        .expect("starts");
    Cache::new(store, tiers, &config)
}

#[tokio::test]
async fn blob_reaches_the_tiers_after_a_disconnect() {
    let dir = tempfile::tempdir().expect("a folder");
    let cache = cache(dir.path(), "").await;
    let put = cache.put(ID, Bytes::from_static(b"x"), Coding::Identity);
    assert!(put.now_or_never().is_none(), "waits for the tier");
    wait_until_sent(&cache, &[ID], &dir.path().join("tier/named")).await;
}

/// Keeps using `ids` until `folder` appears in the tier.
async fn wait_until_sent(cache: &Cache, ids: &[Id<'_>], folder: &Path) {
    let sent = async {
        while !folder.exists() {
            cache.renew(ids).await.expect("looks");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), sent).await.expect("is sent");
}

/// No client uploads it again, because all of them get hits. A named entry is not resent: the tier may have a newer value.
#[tokio::test]
async fn used_content_is_resent_before_it_expires() {
    let dir = tempfile::tempdir().expect("a folder");
    let (cache, tier) = (cache(dir.path(), "ttl = \"4s\"\n").await, dir.path().join("tier"));
    let content = Id {
        key: Key::sha256(b"x"),
        content: Content::Sha256,
        ..ID
    };
    for id in [ID, content] {
        let put = cache.put(id, Bytes::from_static(b"x"), Coding::Identity).await;
        assert_eq!(put.expect("is stored"), 1);
    }
    for folder in ["cas", "named"] {
        std::fs::remove_dir_all(tier.join(folder)).expect("was sent");
    }
    wait_until_sent(&cache, &[ID, content], &tier.join("cas")).await;
    assert_eq!(cache.tiers.drain(Duration::from_secs(60)).await, 0);
    assert!(!tier.join("named").exists());
}

/// Returns incompressible content and its zstd encoding.
fn noise() -> (Vec<u8>, Bytes) {
    let content: Vec<u8> = (0..100_000u64)
        .flat_map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes())
        .collect();
    let compressed = Bytes::from(zstd::bulk::compress(&content, 1).expect("compresses"));
    (content, compressed)
}

/// The slow uploads occupy all streaming decoders.
#[tokio::test]
async fn slow_compressed_uploads_do_not_block_others() {
    let dir = tempfile::tempdir().expect("a folder");
    let cache = cache(dir.path(), "").await;
    let (content, compressed) = noise();
    let (start, rest) = (compressed.slice(..2 * BATCH), compressed.slice(2 * BATCH..));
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
        slow.clear(); // the next one gets a decoder midway
    }
    let small = Bytes::from(zstd::bulk::compress(b"small", 1).expect("compresses"));
    assert_eq!(cache.put(ID, small, Coding::Zstd).await.expect("is stored"), 5);
}

/// Decoding a large spool in one task would occupy a thread for seconds.
#[test]
fn spooled_upload_yields_between_pieces() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build();
    runtime.expect("starts").block_on(async {
        let dir = tempfile::tempdir().expect("a folder");
        let cache = cache(dir.path(), "").await;
        let _all = cache.decoders.try_acquire_many(DECODERS as u32).expect("are free");
        let mut incoming = cache.upload(ID, None, Coding::Zstd).expect("begins");
        let (_, compressed) = noise();
        incoming.write(compressed.clone()).await.expect("takes it");
        let (finish, mut turns) = (tokio::spawn(incoming.finish_local()), 0);
        while !finish.is_finished() {
            blocking(|| Ok::<_, Error>(())).await.expect("does nothing");
            turns += 1;
        }
        finish.await.expect("ends").expect("is stored");
        assert!(turns >= compressed.len() / FRAME, "{turns} turns");
    });
}

/// Spooling it would evict other blobs for nothing.
#[tokio::test]
async fn invalid_upload_is_rejected_before_spooling() {
    let dir = tempfile::tempdir().expect("a folder");
    let cache = cache(dir.path(), "").await;
    let _all = cache.decoders.try_acquire_many(DECODERS as u32).expect("are free");
    let (content, compressed) = noise();
    let mut incoming = cache.upload(ID, None, Coding::Zstd).expect("begins");
    let result = incoming.write(Bytes::from(content)).await;
    assert!(matches!(result, Err(Error::Compression)), "{result:?}");
    let mut incoming = cache.upload(ID, Some(400_000), Coding::Zstd).expect("begins");
    let result = incoming.write(compressed).await;
    assert!(
        matches!(result, Err(Error::Store(blob_store::Error::TooLarge { .. }))),
        "{result:?}"
    );
}

#[tokio::test]
async fn empty_pieces_are_not_buffered() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut incoming = cache(dir.path(), "")
        .await
        .upload(ID, None, Coding::Identity)
        .expect("begins");
    for _ in 0..10 {
        incoming.write(Bytes::new()).await.expect("takes it");
    }
    assert!(incoming.pending.is_empty());
}
