//! The first program of docs/build/clients/rust.md: `cargo run -p ferrite-client --example first [ENDPOINTS]`.

use std::error::Error;

use futures::TryStreamExt;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    let db = client::open(&endpoints).await?;
    db.put("greeting", "hello").await?;
    println!("{:?}", db.get("greeting").await?);
    let mut pairs = db.scan("greet");
    while let Some((key, value)) = pairs.try_next().await? {
        println!("{} = {}", str::from_utf8(&key)?, str::from_utf8(&value)?);
    }

    let visit = db.run(async |txn| {
        let before = txn.get("visits").await?.unwrap_or("0".into());
        let visits = str::from_utf8(&before)?.parse::<u64>()? + 1;
        txn.put("visits", visits.to_string()).await?;
        Ok::<_, Box<dyn Error>>(visits)
    });
    println!("visit {}", visit.await?);
    Ok(())
}
