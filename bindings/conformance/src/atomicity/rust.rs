//! The Rust program of the atomicity test. The borrow checker allows only one write at a time, so its idioms are ways to drop a
//! future.

use std::time::Duration;

use anyhow::{Result, bail};
use client::{Database, Error, LockWait, TxnOptions};
use futures::{FutureExt, TryFutureExt};
use tokio::runtime::Runtime;

use crate::protocol::Line;

/// Serves requests from standard input until it ends.
pub fn run(runtime: &Runtime, endpoint: &str) -> Result<()> {
    let client = runtime.block_on(super::connect(endpoint))?;
    for text in std::io::stdin().lines() {
        let (line, client) = (Line::parse(&text?)?, client.clone());
        runtime.spawn(async move {
            let outcomes = transact(&client, &line).await.expect("the request is valid");
            println!("{}", Line::new(line.id, "ok").with("outcomes", outcomes.join(",")));
        });
    }
    Ok(())
}

async fn transact(client: &Database, line: &Line) -> Result<Vec<&'static str>> {
    let mut txn = client.begin_with(TxnOptions {
        pessimistic: line.number("pessimistic")? == 1,
        lock_wait: LockWait::For(Duration::from_millis(line.number("lock_wait")?)),
        deadline: Some(Duration::from_millis(line.number("deadline")?)),
        ..Default::default()
    });
    let (mut outcomes, mut savepoint) = (Vec::new(), txn.savepoint());
    for step in line.text("steps").split(',') {
        let [idiom, operation, key, value, pause] = Vec::from_iter(step.split(':'))[..] else {
            bail!("`{step}` is not a step");
        };
        let (key, value, pause) = (key.to_owned(), value.to_owned(), Duration::from_millis(pause.parse()?));
        let mut outcome = "ok";
        match operation {
            "put" => outcome = perform(idiom, pause, txn.put(key, value)).await,
            "insert" => outcome = perform(idiom, pause, txn.insert(key, value)).await,
            "lock" => outcome = perform(idiom, pause, txn.get_for_update(key).map_ok(drop)).await,
            "savepoint" => savepoint = txn.savepoint(),
            "undo" => txn.rollback_to(&savepoint),
            "commit" => {
                outcomes.push(perform(idiom, pause, txn.commit().map_ok(drop)).await);
                break;
            }
            _ => {}
        }
        outcomes.push(outcome);
    }
    Ok(outcomes)
}

async fn perform(idiom: &str, pause: Duration, call: impl Future<Output = Result<(), Error>>) -> &'static str {
    let outcome = match idiom {
        "ignore" => return "-",
        "interrupt" => call.now_or_never(),
        "timeout" => tokio::time::timeout(pause, call).await.ok(),
        "cancel" => tokio::select! {
            biased;
            () = tokio::time::sleep(pause) => None,
            outcome = call => Some(outcome),
        },
        _ => {
            let outcome = call.await;
            tokio::time::sleep(pause).await;
            Some(outcome)
        }
    };
    match outcome {
        None => "cancelled",
        Some(Ok(())) => "ok",
        Some(Err(error)) => crate::rust::class(&error),
    }
}
