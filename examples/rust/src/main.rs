//! The booking service of examples/README.md: `ferrite-booking [ENDPOINT]`.

use std::time::Duration;

use anyhow::Result;
use client::database::Transaction;
use client::tuple::{self, Element};
use client::{Applied, Check, Database, Mutation};
use futures::TryStreamExt;

#[tokio::main]
async fn main() -> Result<()> {
    let endpoint = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:2379".into());
    let db = client::open(&endpoint).await?;
    for request in std::io::stdin().lines() {
        let request = request?;
        let response = match Vec::from_iter(request.split_whitespace())[..] {
            ["create", show, seats] => create(&db, show, seats.parse()?).await?.to_owned(),
            ["hold", show, customer, seconds] => {
                let ttl = Duration::from_secs(seconds.parse()?);
                db.run(async |txn| hold(txn, show, customer, ttl).await).await?
            }
            ["confirm", show, customer] => confirm(&db, show, customer).await?.to_owned(),
            ["list", show] => list(&db, show).await?,
            _ => "bad request".to_owned(),
        };
        println!("{response}");
    }
    Ok(())
}

async fn create(db: &Database, show: &str, seats: usize) -> Result<&'static str> {
    let key = tuple::pack(("show", show));
    let put = Mutation::put(key.clone(), seats.to_string());
    Ok(match db.try_apply([Check::absent(key)], [put]).await? {
        Applied::Committed { .. } => "created",
        Applied::CheckFailed { .. } => "exists",
    })
}

/// The transaction is serializable, so it commits only if no seat was taken since it counted them.
async fn hold(txn: &mut Transaction, show: &str, customer: &str, ttl: Duration) -> Result<String> {
    let Some(seats) = txn.get(("show", show)).await? else {
        return Ok("no such show".into());
    };
    if let Some(state) = txn.get(("seat", show, customer)).await? {
        return Ok(str::from_utf8(&state)?.into());
    }
    let taken: Vec<_> = txn.scan(("seat", show)).try_collect().await?;
    if taken.len() >= str::from_utf8(&seats)?.parse::<usize>()? {
        return Ok("sold out".into());
    }
    txn.put_with_ttl(("seat", show, customer), "held", ttl).await?;
    Ok("held".into())
}

/// A put without a TTL makes the seat permanent.
async fn confirm(db: &Database, show: &str, customer: &str) -> Result<&'static str> {
    let key = tuple::pack(("seat", show, customer));
    let put = Mutation::put(key.clone(), "booked");
    Ok(match db.try_apply([Check::exists(key)], [put]).await? {
        Applied::Committed { .. } => "booked",
        Applied::CheckFailed { .. } => "no hold",
    })
}

async fn list(db: &Database, show: &str) -> Result<String> {
    let (mut pairs, mut seats) = (db.scan(("seat", show)), Vec::new());
    while let Some((key, state)) = pairs.try_next().await? {
        if let [_, _, Element::Text(customer)] = &tuple::unpack(&key)?.0[..] {
            seats.push(format!("{customer}={}", str::from_utf8(&state)?));
        }
    }
    Ok(seats.join(" "))
}
