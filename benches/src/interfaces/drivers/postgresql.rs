//! Drives PostgreSQL as an application would: with prepared statements, a connection for each caller, READ COMMITTED with row
//! locks, advisory locks and NOTIFY.

use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use tokio::sync::mpsc;
use tokio_postgres::types::ToSql;
use tokio_postgres::{AsyncMessage, Client, NoTls, Statement};

use super::Read;
use crate::interfaces::job::{Call, Input, Work};

pub const SCHEMA: &str = "
    CREATE TABLE kv (k bytea PRIMARY KEY, v bytea NOT NULL, expires timestamptz);
    CREATE TABLE counters (k bytea PRIMARY KEY, n bigint NOT NULL);
    CREATE TABLE imported (key text PRIMARY KEY, value text NOT NULL);";

const GET: &str = "SELECT v FROM kv WHERE k = $1";
const PUT: &str = "INSERT INTO kv VALUES ($1, $2) ON CONFLICT (k) DO UPDATE SET v = excluded.v";
const PUT_ALL: &str =
    "INSERT INTO kv SELECT * FROM unnest($1::bytea[], $2::bytea[]) WHERE NOT EXISTS (SELECT FROM kv WHERE k = $3)
    ON CONFLICT (k) DO UPDATE SET v = excluded.v";
const DELETE: &str = "DELETE FROM kv WHERE k = $1";

pub struct Pool {
    address: String,
    idle: Mutex<Vec<Session>>,
}

struct Session {
    client: Client,
    notifications: mpsc::UnboundedReceiver<String>,
    statements: Vec<(&'static str, Statement)>,
}

pub fn url(address: &str) -> String {
    format!("postgresql://bench@{address}/postgres")
}

/// Returns a client, and the payloads of its notifications.
pub async fn connect(address: &str) -> Result<(Client, mpsc::UnboundedReceiver<String>)> {
    let (client, mut connection) = tokio_postgres::connect(&url(address), NoTls).await?;
    let (sender, notifications) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(Ok(message)) = std::future::poll_fn(|cx| connection.poll_message(cx)).await {
            if let AsyncMessage::Notification(notification) = message {
                // The session may have ended.
                let _ = sender.send(notification.payload().to_owned());
            }
        }
    });
    Ok((client, notifications))
}

impl Pool {
    pub fn new(address: &str) -> Pool {
        let (address, idle) = (address.to_owned(), Mutex::default());
        Pool { address, idle }
    }

    pub async fn run(self: Arc<Self>, work: Arc<Work>, caller: u64) -> Read {
        let (mut session, mut listener, mut read) = (self.take().await?, None, Some(0));
        if work.job.call == Call::Watch {
            listener.insert(self.take().await?).query("LISTEN changes", &[]).await?;
        }
        for input in Vec::from_iter(work.inputs(caller)) {
            let mut bytes = session.call(&input).await?;
            if let Some(listener) = &mut listener {
                bytes = Some(listener.notifications.recv().await.context("the listener has ended")?.len());
            }
            read = read.zip(bytes).map(|(read, bytes)| read + bytes);
        }
        if let Some(listener) = &mut listener {
            listener.query("UNLISTEN changes", &[]).await?;
        }
        self.idle
            .lock()
            .expect("the lock is not poisoned")
            .extend(listener.into_iter().chain([session]));
        Ok(read)
    }

    async fn take(&self) -> Result<Session> {
        if let Some(session) = self.idle.lock().expect("the lock is not poisoned").pop() {
            return Ok(session);
        }
        let ((client, notifications), statements) = (connect(&self.address).await?, Vec::new());
        Ok(Session {
            client,
            notifications,
            statements,
        })
    }
}

impl Session {
    async fn call(&mut self, input: &Input<'_>) -> Read {
        let (job, key, value, end) = (&input.work.job, input.key(), input.value(), input.work.end());
        let (key, value, prefix, end) = (key.as_bytes(), &value[..], job.prefix.as_bytes(), end.as_bytes());
        Ok(Some(match job.call {
            Call::Get | Call::Entry | Call::Holder => self.query(GET, &[&key]).await?,
            Call::Many => {
                let keys = Vec::from_iter(input.keys().into_iter().map(String::into_bytes));
                self.query("SELECT v, k FROM kv WHERE k = ANY($1)", &[&keys]).await?
            }
            Call::Snapshot => {
                let mut read = self.query("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", &[]).await?;
                for key in input.keys() {
                    read += self.query(GET, &[&key.as_bytes()]).await?;
                }
                read + self.query("COMMIT", &[]).await?
            }
            Call::Scan => {
                let scan = "SELECT v, k FROM kv WHERE k >= $1 AND k < $2 ORDER BY k LIMIT $3";
                self.query(scan, &[&input.scan_start().as_bytes(), &end, &(job.items as i64)])
                    .await?
            }
            Call::Put => self.query(PUT, &[&key, &value]).await?,
            Call::Expire => {
                let put = "INSERT INTO kv VALUES ($1, $2, now() + '1 hour')
                    ON CONFLICT (k) DO UPDATE SET v = excluded.v, expires = excluded.expires";
                self.query(put, &[&key, &value]).await?
            }
            Call::Delete => self.query(PUT, &[&key, &value]).await? + self.query(DELETE, &[&key]).await?,
            Call::Insert => {
                self.query("INSERT INTO kv VALUES ($1, $2)", &[&key, &value]).await? + self.query(DELETE, &[&key]).await?
            }
            Call::Apply | Call::Fill | Call::Clear => {
                let pairs = input.pairs();
                let (keys, values): (Vec<&[u8]>, Vec<&[u8]>) =
                    pairs.iter().map(|(key, value)| (key.as_bytes(), &value[..])).unzip();
                self.query(PUT_ALL, &[&keys, &values, &end]).await?;
                if job.call == Call::Clear {
                    self.query("DELETE FROM kv WHERE k >= $1 AND k < $2", &[&prefix, &end])
                        .await?;
                }
                0
            }
            Call::Add => {
                let add =
                    "INSERT INTO counters VALUES ($1, 1) ON CONFLICT (k) DO UPDATE SET n = counters.n + 1 RETURNING ''::bytea, n";
                self.query(add, &[&key]).await?
            }
            Call::Run => {
                self.query("BEGIN", &[]).await?;
                let read = self.query("SELECT v FROM kv WHERE k = $1 FOR UPDATE", &[&key]).await?;
                self.query("UPDATE kv SET v = $2 WHERE k = $1", &[&key, &value]).await?;
                read + self.query("COMMIT", &[]).await?
            }
            Call::Lock | Call::Guard => {
                self.query("SELECT ''::bytea, pg_advisory_lock(hashtext($1))", &[&input.key()])
                    .await?;
                if job.call == Call::Guard {
                    self.query(PUT, &[&prefix, &value]).await?;
                }
                self.query("SELECT ''::bytea, pg_advisory_unlock(hashtext($1))", &[&input.key()])
                    .await?
            }
            Call::Watch => {
                let put = "INSERT INTO kv VALUES ($1, $2) ON CONFLICT (k) DO UPDATE SET v = excluded.v
                    RETURNING ''::bytea, pg_notify('changes', convert_from(v, 'UTF8'))";
                self.query(put, &[&key, &value]).await?
            }
            _ => return Ok(None),
        }))
    }

    /// Returns the size of the first column.
    async fn query(&mut self, sql: &'static str, parameters: &[&(dyn ToSql + Sync)]) -> Result<usize> {
        let statement = match self.statements.iter().find(|(known, _)| *known == sql) {
            Some((_, statement)) => statement.clone(),
            None => {
                let statement = self.client.prepare(sql).await?;
                self.statements.push((sql, statement.clone()));
                statement
            }
        };
        let rows = self.client.query_raw(&statement, parameters.to_vec()).await?;
        Ok(rows
            .try_fold(0, |read, row| std::future::ready(Ok(read + row.get::<_, &[u8]>(0).len())))
            .await?)
    }
}
