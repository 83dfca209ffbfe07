//! Prints the settings, changes them, and prints the changes as the watch reports them: `watch_settings [ENDPOINT]`.

use client::{ChangeKind, RunOptions, WatchOptions};
use futures::TryStreamExt;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoint = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:2379".into());
    let db = client::open(&endpoint).await?;
    let options = WatchOptions {
        snapshot: true,
        ..Default::default()
    };
    let mut watch = db.watch("settings/", options).await?;

    let change = db.run_with(RunOptions::default(), async |txn| {
        txn.put("settings/color", "blue").await?;
        txn.delete("settings/size").await
    });
    let ((), commit_ts) = change.await?;

    while let Some(batch) = watch.try_next().await? {
        for change in &batch.changes {
            match change.kind {
                ChangeKind::Put => println!("{} = {}", change.key.escape_ascii(), change.value.escape_ascii()),
                _ => println!("{} was deleted", change.key.escape_ascii()),
            }
        }
        // A service would store the checkpoint, and resume with `WatchOptions::after`.
        if Some(batch.checkpoint.ts) >= commit_ts {
            break;
        }
    }
    Ok(())
}
