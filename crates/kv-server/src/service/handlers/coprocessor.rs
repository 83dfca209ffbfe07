//! The `Coprocessor` RPC: takes a snapshot as `KvScan` does, and runs a [`copr::Job`] over it on the read pool.

use bytes::Bytes;
use copr::{Failure, Job, Kind, Paging};
use engine::kv;
use futures::future::{join, join_all};
use net::limits::ResponseQuota;
use net::tenants::Rights;
use proto::coprocessor::{KeyRange, Request, Response, StoreBatchTask, StoreBatchTaskResponse};
use proto::kvrpcpb::Context;
use storage::call::{Call, OpKind};
use storage::error::{self, WireError};
use storage::read_pool::{Interrupt, Step, Times};
use storage::trace;
use storage::txn::ranges::RangeView;
use storage::txn::{self as transaction, wire};
use tonic::Status;
use txn::mvcc::{self, BatchScanner, ReadStats};

use super::{Handler, Handlers};
use crate::service::Arrival;
use crate::service::guard::Use::Read;
use crate::service::guard::{Check, Verdict, mask};

/// The maximum number of tasks for other regions that one request runs. TiDB resends the unanswered ones individually.
const BATCHED_TASKS_MAX: usize = 64;

/// What the regions of one request have in common.
#[derive(Clone)]
struct Payload {
    kind: Kind,
    data: Bytes,
    start_ts: u64,
}

impl Handler for Request {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        let mut ranges = self.ranges.iter().chain(self.tasks.iter().flat_map(|task| &task.ranges));
        ranges.try_for_each(|range| check.range(Read, &range.start, &range.end))
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<Response, Status> {
        let Some(kind) = Kind::from_wire(self.tp) else {
            return Ok(Response {
                other_error: format!("coprocessor request type {} is not supported by Ferrite", self.tp),
                ..Default::default()
            });
        };
        let payload = Payload {
            kind,
            data: self.data,
            start_ts: self.start_ts,
        };
        let paging = Paging {
            rows: self.paging_size,
            read_bytes: self.paging_size_bytes,
            read_pairs: self.max_keys_read,
        };
        self.tasks.truncate(BATCHED_TASKS_MAX);
        let tasks = self.tasks.into_iter();
        let tasks = join_all(tasks.map(|task| handlers.batched_task(self.context.clone(), task, &payload, arrival)));
        let (own, tasks) = join(
            handlers.region_task(self.context, self.ranges, &payload, paging, arrival),
            tasks,
        )
        .await;
        Ok(Response {
            batch_responses: tasks.into_iter().collect::<Result<_, _>>()?,
            ..own?
        })
    }

    fn redact(response: &mut Response, rights: &Rights) {
        for task in &mut response.batch_responses {
            mask::txn(rights, &mut task.region_error);
        }
    }
}

impl Handlers {
    async fn batched_task(
        &self,
        context: Option<Box<Context>>,
        task: StoreBatchTask,
        payload: &Payload,
        arrival: Arrival,
    ) -> Result<StoreBatchTaskResponse, Status> {
        let mut context = context.unwrap_or_default();
        (context.region_id, context.region_epoch, context.peer, context.term) = (task.region_id, task.region_epoch, task.peer, 0);
        let response = self
            .region_task(Some(context), task.ranges, payload, Paging::default(), arrival)
            .await?;
        Ok(StoreBatchTaskResponse {
            task_id: task.task_id,
            data: response.data,
            region_error: response.region_error,
            locked: response.locked,
            other_error: response.other_error,
            exec_details_v2: response.exec_details_v2,
        })
    }

    async fn region_task(
        &self,
        context: Option<Box<Context>>,
        ranges: Vec<KeyRange>,
        payload: &Payload,
        paging: Paging,
        arrival: Arrival,
    ) -> Result<Response, Status> {
        let options = wire::read_options(context.as_deref(), payload.start_ts);
        let work = |call: Call| async move {
            let bounds: Vec<_> = ranges.iter().map(|range| (&range.start, &range.end)).collect();
            let (call, bounds, options, ranges) = (&call, &bounds, &options, &ranges);
            // The size of the response is known only at the end. If it exceeds the budget, the job queues and runs again.
            let respond = |quota: fn() -> ResponseQuota| async move {
                let mut task = Task {
                    payload: payload.clone(),
                    paging,
                    memory_max: self.read_pool.request_memory(),
                    seed: call.wall.0 ^ call.ctx.region.0.rotate_left(32),
                    view: Some(self.txn.view_ranges(call, bounds, options.clone()).await?),
                    running: None,
                };
                let step = move |interrupt: &Interrupt| task.step(interrupt);
                let done = self.read_pool.run(call.deadline, call.ctx.priority, step).await;
                let done = done.map_err(|source: kv::Error| error::of_region(source, OpKind::Read));
                let response = done.and_then(|(done, times)| Ok(done?.into_response(ranges, times)));
                quota().take(response.as_ref().map_or(0, |response| response.data.len()))?;
                Ok::<_, transaction::Error>(response)
            };
            storage::budget::run(call.deadline, respond).await?
        };
        self.run_txn(context, arrival, work).await
    }
}

/// The work on one region. The first step builds the job, so that the network threads do not parse plans.
struct Task {
    payload: Payload,
    paging: Paging,
    memory_max: usize,
    seed: u64,
    view: Option<RangeView>,
    running: Option<(Job, Source)>,
}

struct Source(BatchScanner);

struct Done {
    output: copr::Output,
    is_reverse: bool,
    /// Commit records that were examined.
    versions: u64,
}

impl Task {
    fn step(&mut self, interrupt: &Interrupt) -> Step<Result<Done, WireError>> {
        Step::Done(Err(match storage::panic::contain(|| self.try_step(interrupt)) {
            Ok(Ok(step)) => return step,
            Ok(Err(Failure::Scan(error))) => transaction::Error::from(error).into(),
            Ok(Err(Failure::Request(error))) => WireError::Text(error.to_string()),
            Err(panicked) => WireError::Text(panicked.to_string()),
        }))
    }

    fn try_step(&mut self, interrupt: &Interrupt) -> Result<Step<Result<Done, WireError>>, Failure<txn::Error>> {
        if let Some(view) = self.view.take() {
            let interrupt = interrupt.clone();
            let options = copr::Options {
                paging: self.paging,
                memory_max: self.memory_max,
                seed: self.seed,
                should_stop: Some(Box::new(move || interrupt.is_set())),
            };
            let job = Job::new(self.payload.kind, &self.payload.data, options).map_err(Failure::Request)?;
            let copr::Access {
                reverse,
                key_only,
                commit_ts,
            } = job.access();
            self.running = Some((job, Source(view.into_scanner(mvcc::Scan { reverse, key_only }, commit_ts))));
        }
        let (job, source) = self.running.as_mut().expect("a task whose first step fails has no second");
        Ok(match job.step(source)? {
            None => Step::Pending {
                memory_bytes: job.memory_bytes(),
            },
            Some(output) => Step::Done(Ok(Done {
                output,
                is_reverse: job.access().reverse,
                versions: source.0.records(),
            })),
        })
    }
}

impl copr::Scan for Source {
    type Error = txn::Error;

    fn read(&mut self, visit: &mut dyn FnMut(copr::Pair<'_>) -> bool) -> txn::Result<bool> {
        self.0.read(&mut |key, value, times| {
            visit(copr::Pair {
                key,
                value,
                commit_ts: times.commit_ts.0,
            })
        })
    }
}

impl Done {
    fn into_response(self, ranges: &[KeyRange], times: Times) -> Response {
        // A page reports the keys that it covers. TiDB then requests the rest.
        let covered = |mut last_key: Vec<u8>| {
            let (start, end) = if self.is_reverse {
                (last_key.into(), ranges.last()?.end.clone())
            } else {
                last_key.push(0);
                (ranges.first()?.start.clone(), last_key.into())
            };
            Some(KeyRange { start, end })
        };
        trace::record_pool(times);
        trace::record_read(ReadStats {
            keys: self.output.read_pairs,
            bytes: self.output.read_bytes,
            records: self.versions,
        });
        Response {
            range: self.output.last_key.and_then(covered),
            data: self.output.data.into(),
            ..Default::default()
        }
    }
}
