//! The requests of Ferrite's clients: raw keys, transactions, atomic batches and watches.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use client::{
    Api, Applied, Check, ClientOptions, Isolation, KeyRange, Mutation, RawClient, ReadFrom, ScanOptions, TxnClient, TxnOptions,
    Watch, WatchOptions,
};
use futures::future::try_join_all;
use futures::{TryStreamExt, try_join};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// The prefix at which the second region starts.
pub const SECOND_REGION: &str = "m/";
const CALLERS: u64 = 8;
/// Each caller overwrites its keys after this many rounds.
const ROUNDS_PER_CYCLE: u64 = 50;
/// Values in commit records, in blocks and in blob files.
const VALUE_BYTES: [usize; 7] = [20, 100, 1000, 100, 1000, 100, 20_000];
const TTL: Duration = Duration::from_secs(3600);
/// Written last, to end the watches.
const END: &str = "m/end";

pub struct Clients {
    raw: RawClient,
    pub txn: TxnClient,
    /// With it, raw keys can expire and be watched.
    has_api_v2: bool,
}

/// One round of one caller. Callers share no keys but a counter.
struct Round {
    number: u64,
    caller: u64,
    value: Bytes,
}

impl Clients {
    pub async fn connect(address: &str, options: ClientOptions) -> Result<Clients> {
        Ok(Clients {
            has_api_v2: matches!(options.api, Api::V2(_)),
            raw: RawClient::connect(&[address], options.clone()).await?,
            txn: TxnClient::connect(&[address], options)
                .await?
                .with_isolation(client::Isolation::Snapshot),
        })
    }

    pub async fn run(&self, rounds: u64) -> Result<()> {
        let watched = || KeyRange::prefix(SECOND_REGION);
        let detailed = WatchOptions {
            snapshot: true,
            old_values: true,
            ..WatchOptions::default()
        };
        let (start, mut watches) = (self.txn.timestamp().await?, vec![self.txn.watch(watched(), detailed).await?]);
        if self.has_api_v2 {
            watches.push(self.raw.watch(watched(), WatchOptions::default()).await?);
        }
        let callers = async {
            try_join_all((0..CALLERS).map(|caller| self.call(caller, rounds))).await?;
            self.raw.put(END, "end").await?;
            self.apply(Vec::new(), vec![Mutation::put(END, "end")]).await
        };
        try_join!(callers, try_join_all(watches.into_iter().map(follow)))?;
        let catching_up = WatchOptions {
            after: Some(start.into()),
            ..WatchOptions::default()
        };
        follow(self.txn.watch(watched(), catching_up).await?).await?;
        self.raw.checksum(watched()).await?;
        self.raw.delete_range(KeyRange::prefix("m/0/")).await?;
        self.txn.settled().await;
        Ok(())
    }

    async fn call(&self, caller: u64, rounds: u64) -> Result<()> {
        let mut random = SmallRng::seed_from_u64(caller);
        for number in caller..caller + rounds {
            // Half of it is compressible.
            let mut value = vec![b'v'; VALUE_BYTES[number as usize % VALUE_BYTES.len()]];
            let half = value.len() / 2;
            random.fill(&mut value[half..]);
            let round = Round {
                number,
                caller,
                value: value.into(),
            };
            self.raw_keys(&round).await.context("use raw keys")?;
            self.transactions(&round).await.context("run transactions")?;
            self.atomic_batches(&round).await.context("apply atomic batches")?;
        }
        Ok(())
    }

    async fn raw_keys(&self, round: &Round) -> Result<()> {
        let (raw, value) = (&self.raw, || round.value.clone());
        raw.batch_put(round.keys().map(|key| (key, value()))).await?;
        raw.put(round.key(0), value()).await?;
        for reader in [raw, raw, &raw.with_replica_reads()] {
            ensure!(reader.get(round.key(0)).await? == Some(value()), "a get missed a put");
        }
        raw.batch_get(round.keys()).await?;
        raw.scan(round.range(), round.scan_options()).try_collect::<Vec<_>>().await?;
        raw.compare_and_swap(round.key(0), Some(value()), Some("swapped".into()))
            .await?;
        raw.delete(round.key(1)).await?;
        raw.batch_delete([round.key(1), round.key(2)]).await?;
        if self.has_api_v2 {
            raw.put_with_ttl(round.key(0), value(), TTL).await?;
            raw.ttl(round.key(0)).await?;
        }
        Ok(())
    }

    async fn transactions(&self, round: &Round) -> Result<()> {
        let (isolation, options) = match round.number % 4 {
            0 => (Isolation::Snapshot, TxnOptions::default()),
            1 => (Isolation::Snapshot, TxnOptions::two_phase()),
            2 => (Isolation::Snapshot, TxnOptions::pessimistic()),
            _ => (Isolation::Serializable, TxnOptions::default()),
        };
        let mut txn = self.txn.with_isolation(isolation).begin(options);
        txn.get(round.key(0)).await?;
        txn.scan(round.range(), round.scan_options()).try_collect::<Vec<_>>().await?;
        txn.batch_put(round.keys().map(|key| (key, round.value.clone()))).await?;
        txn.delete(round.key(1)).await?;
        if round.number.is_multiple_of(3) {
            txn.put_with_ttl(round.key_in_first_region(), "value", TTL).await?;
        }
        txn.commit().await?;

        let ts = self.txn.timestamp().await?;
        for from in [ReadFrom::Leader, ReadFrom::Replica, ReadFrom::Stale] {
            let read = self.txn.snapshot(ts).read_from(from).get(round.key(0)).await?;
            ensure!(read.as_ref() == Some(&round.value), "a get missed a commit");
        }
        self.txn.snapshot(ts).batch_get(round.keys()).await?;
        let mut abandoned = self.txn.begin(TxnOptions::pessimistic());
        abandoned.get_for_update(round.key(0)).await?;
        Ok(abandoned.rollback().await?)
    }

    async fn atomic_batches(&self, round: &Round) -> Result<()> {
        // It is outside the range that serializable transactions read, because its expiry would make them conflict.
        let session = Mutation::put(format!("m/session/{}/{}", round.caller, round.number), round.value.clone());
        let mut mutations = vec![Mutation::add("m/counter", 1), session.with_ttl(Duration::from_millis(2000))];
        mutations.extend(
            round
                .number
                .is_multiple_of(8)
                .then(|| Mutation::delete(round.key_in_first_region())),
        );
        self.apply(vec![Check::exists(round.key(0))], mutations).await
    }

    async fn apply(&self, checks: Vec<Check>, mutations: Vec<Mutation>) -> Result<()> {
        let applied = self.txn.try_apply(checks, mutations).await?;
        ensure!(matches!(applied, Applied::Committed { .. }), "a check failed: {applied:?}");
        Ok(())
    }
}

impl Round {
    fn key(&self, index: u64) -> String {
        format!("{SECOND_REGION}{}/{:02}/{index}", self.caller, self.number % ROUNDS_PER_CYCLE)
    }

    fn keys(&self) -> [String; 4] {
        [0, 1, 2, 3].map(|index| self.key(index))
    }

    fn key_in_first_region(&self) -> String {
        format!("a/{}/{}", self.caller, self.number)
    }

    fn range(&self) -> KeyRange {
        KeyRange::prefix(format!("{SECOND_REGION}{}/", self.caller))
    }

    fn scan_options(&self) -> ScanOptions {
        ScanOptions {
            limit: 20,
            reverse: self.number.is_multiple_of(3),
            keys_only: self.number.is_multiple_of(5),
        }
    }
}

/// Reads changes until [`END`] is written.
async fn follow(mut watch: Watch) -> Result<()> {
    loop {
        let batch = tokio::time::timeout(super::TIMEOUT, watch.try_next())
            .await??
            .context("a watch ended")?;
        if !batch.snapshot && batch.changes.iter().any(|change| change.key == END) {
            return Ok(());
        }
    }
}
