//! The first program of docs/build/clients/rust.md: `cargo run -p ferrite-client --example first [ENDPOINTS]`.

use client::{ClientOptions, Error, RawClient, ScanOptions, TxnClient};
use futures::TryStreamExt;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    let endpoints: Vec<&str> = endpoints.split(',').collect();

    let raw = RawClient::connect(&endpoints, ClientOptions::default()).await?;
    raw.put("greeting", "hello").await?;
    println!("{:?}", raw.get("greeting").await?);
    let mut pairs = raw.scan("a".."z", ScanOptions::default());
    while let Some((key, value)) = pairs.try_next().await? {
        println!("{key:?} {value:?}");
    }

    let txns = TxnClient::connect(&endpoints, ClientOptions::default()).await?;
    let visit = txns.run(async |txn| {
        let visits = txn.get("visits").await?.map_or(0, |value| value.len()) + 1;
        txn.put("visits", vec![b'|'; visits]).await?;
        Ok::<_, Error>(visits)
    });
    println!("visit {}", visit.await?);
    Ok(())
}
