//! Follows the master that Redis Sentinel manages.
//!
//! In a planned failover the old master keeps acknowledging writes, and loses them when it becomes a replica. No request fails,
//! so only the sentinels can report the change. The proxy subscribes to the events of every sentinel, and queries a sentinel as
//! soon as it announces a failover. It also polls, in case an event is lost.
//!
//! Sentinels disagree for a few seconds after a failover, and both masters may claim the role. As among the sentinels themselves,
//! the report with the highest configuration epoch wins. Each sentinel is queried separately, so one that hangs delays no other.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use base::MonoTime;
use futures::future::{join, join_all};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::Control;
use super::follow::{measure, publish, wait_for_refresh};
use super::probe::{connect, connect_as};
use crate::config::ReadPolicy;
use crate::link::Link;
use crate::resp::reply::Value;
use crate::resp::write;
use crate::topology::{PoolPlan, Topology};

/// The events that announce a new master. The sentinel that leads a failover reports the new address from `+promoted-slave` on,
/// which is at least a second before its `+switch-master`.
const EVENTS: [&[u8]; 2] = [b"+promoted-slave", b"+switch-master"];
/// The pause before a lost subscription is renewed.
const RESUBSCRIBE_PAUSE: Duration = Duration::from_secs(1);
/// The pause before a new master that did not confirm its role is asked again.
const CONFIRM_PAUSE: Duration = Duration::from_millis(200);
/// How long the first decision waits for all sentinels, because the fastest one may be out of date.
const FIRST_REPORTS_WAIT: Duration = Duration::from_millis(100);
/// How long the last report of an unreachable sentinel counts. The others learn its epoch long before that.
const REPORT_LIFETIME: Duration = Duration::from_secs(30);

/// What a sentinel knows about the master.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Report {
    epoch: i64,
    master: String,
    replicas: Vec<String>,
}

/// The outcome of the queries to one sentinel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Status {
    report: Option<Report>,
    /// The error of the last query, if it failed.
    error: Option<String>,
}

/// Runs until the pool is reconfigured.
pub async fn follow(control: Arc<Control>, plan: Arc<PoolPlan>) {
    let names = plan.config.server_names().into_iter();
    let sentinels: Vec<_> = names.map(|name| (name.addr, Notify::new())).collect();
    let (statuses, changes) = watch::channel(vec![Status::default(); sentinels.len()]);
    let queries = sentinels
        .iter()
        .enumerate()
        .map(|(index, (addr, refresh))| join(listen(addr, &plan, refresh), poll(index, addr, &plan, refresh, &statuses)));
    let refresh_all = async {
        loop {
            wait_for_refresh(&plan).await;
            sentinels.iter().for_each(|(_, refresh)| refresh.notify_one());
        }
    };
    tokio::join!(join_all(queries), refresh_all, decide(&control, &plan, changes));
}

/// Publishes the newest report after each query.
async fn decide(control: &Control, plan: &Arc<PoolPlan>, mut changes: watch::Receiver<Vec<Status>>) {
    let is_complete = |statuses: &Vec<Status>| statuses.iter().all(|status| *status != Status::default());
    let _is_complete = timeout(FIRST_REPORTS_WAIT, changes.wait_for(is_complete)).await.is_ok();
    let mut logged = None;
    loop {
        let statuses = changes.borrow_and_update().clone();
        let report = newest(&statuses);
        let mut later = changes.clone();
        let is_superseded = async { later.wait_for(|statuses| newest(statuses) != report).await.is_ok() };
        let result = match report {
            // A master that hangs must not delay the switch to its successor.
            Some(report) => tokio::select! {
                result = adopt(control, plan, report) => result.map_err(|error| format!("{error:#}")),
                true = is_superseded => continue,
            },
            None => Ok(()),
        };
        let is_unconfirmed = result.is_err();
        let unreachable: Option<Vec<_>> = statuses.iter().map(|status| status.error.as_deref()).collect();
        let error = result.err().or_else(|| unreachable.map(|errors| errors.join("; ")));
        if error.is_some() && error != logged {
            tracing::warn!(pool = plan.config.name, error, "failed to get the master from the sentinels");
        }
        logged = error;
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = sleep(CONFIRM_PAUSE), if is_unconfirmed => {}
        }
    }
}

/// Returns the report with the highest epoch. Among equals it prefers reachable sentinels, and then the first.
fn newest(statuses: &[Status]) -> Option<&Report> {
    let reports = statuses
        .iter()
        .filter_map(|status| Some((status.report.as_ref()?, status.error.is_some())));
    let (report, _) = reports.min_by_key(|(report, is_unreachable)| (Reverse(report.epoch), *is_unreachable))?;
    Some(report)
}

/// Publishes the topology of a report. All sentinels may be out of date, so a new master must confirm its role first.
async fn adopt(control: &Control, plan: &Arc<PoolPlan>, report: &Report) -> anyhow::Result<()> {
    let master = &report.master;
    let mut topology = Topology::primary(master.clone(), report.replicas.clone());
    if control.topology(plan).nodes.first().is_none_or(|node| node.addr != *master) {
        let role = async { anyhow::Ok(connect(master, plan).await?.value(&[b"ROLE"]).await?) };
        let role = timeout(plan.config.timeout_connect.0, role).await.context("timed out");
        let role = role.and_then(|role| role).with_context(|| master.clone())?;
        anyhow::ensure!(
            role.list().first().and_then(Value::text) == Some("master"),
            "{master} is not a master yet"
        );
        tracing::info!(pool = plan.config.name, master, "the master changed");
        // The replicas follow once they are probed, which can take until a timeout.
        control.set_topology(plan, Topology::primary(master.clone(), Vec::new()));
    }
    measure(&mut topology, plan).await;
    publish(control, plan, topology);
    Ok(())
}

/// Queries one sentinel whenever `refresh` is notified.
async fn poll(index: usize, addr: &str, plan: &PoolPlan, refresh: &Notify, statuses: &watch::Sender<Vec<Status>>) {
    let mut status = Status::default();
    let mut last_reply = MonoTime::now();
    loop {
        let result = timeout(plan.config.timeout_connect.0, query(addr, plan)).await;
        match result.context("timed out").and_then(|result| result) {
            Ok(report) => (status.report, status.error, last_reply) = (Some(report), None, MonoTime::now()),
            Err(error) => {
                status.error = Some(format!("{addr}: {error:#}"));
                status.report.take_if(|_| MonoTime::now().since(last_reply) > REPORT_LIFETIME);
            }
        }
        statuses.send_modify(|statuses| statuses[index] = status.clone());
        refresh.notified().await;
    }
}

async fn query(addr: &str, plan: &PoolPlan) -> anyhow::Result<Report> {
    let name = plan.config.sentinel_master.as_bytes();
    let mut link = connect_to_sentinel(addr, plan).await?;
    // The epoch is read first, so that the address is at least as new. An ACL may forbid this command.
    let fields = link.value(&[b"SENTINEL", b"master", name]).await;
    let epoch = fields.ok().and_then(|fields| field(&fields, "config-epoch")?.integer());
    let master = link.value(&[b"SENTINEL", b"get-master-addr-by-name", name]).await?;
    let master = address(master.list().first(), master.list().get(1)).context("the sentinel does not monitor sentinel-master")?;
    let mut replicas = Vec::new();
    if plan.config.reads != ReadPolicy::Primary {
        for fields in link.value(&[b"SENTINEL", b"replicas", name]).await?.list() {
            let flags = field(fields, "flags").and_then(Value::text).unwrap_or_default();
            // During a failover, the promoted server is still listed as a replica.
            let addr = address(field(fields, "ip"), field(fields, "port"));
            replicas.extend(addr.filter(|addr| !flags.contains("down") && *addr != master));
        }
        replicas.sort();
    }
    Ok(Report {
        epoch: epoch.unwrap_or(0),
        master,
        replicas,
    })
}

/// Notifies `refresh` whenever one sentinel announces a new master.
async fn listen(addr: &str, plan: &PoolPlan, refresh: &Notify) {
    loop {
        if let Err(error) = receive_events(addr, plan, refresh).await {
            let (pool, error) = (&plan.config.name, format!("{error:#}"));
            tracing::debug!(pool, sentinel = addr, error, "not subscribed to a sentinel's events");
        }
        sleep(RESUBSCRIBE_PAUSE).await;
    }
}

async fn receive_events(addr: &str, plan: &PoolPlan, refresh: &Notify) -> anyhow::Result<()> {
    let mut link = timeout(plan.config.timeout_connect.0, connect_to_sentinel(addr, plan)).await??;
    // One request for each channel, because an ACL may allow only some.
    let mut requests = Vec::new();
    for channel in EVENTS {
        write::request(&mut requests, &[b"SUBSCRIBE", channel]);
    }
    link.send(&requests).await?;
    let name = plan.config.sentinel_master.as_str();
    loop {
        let frame = Value::read(&link.receive().await?).context("malformed event")?;
        if let Value::Error(error) = &frame {
            let pool = &plan.config.name;
            tracing::warn!(
                pool,
                sentinel = addr,
                error,
                "a sentinel rejected a subscription; failovers may be noticed late"
            );
        }
        // A confirmation has no text. It triggers a query too, which covers the events that were missed before it.
        let event = frame.list().last().and_then(Value::text);
        if event.is_none_or(|event| event.split(' ').any(|word| word == name)) {
            refresh.notify_one();
        }
    }
}

async fn connect_to_sentinel(addr: &str, plan: &PoolPlan) -> anyhow::Result<Link> {
    connect_as(&plan.config.sentinel_user, &plan.config.sentinel_password, addr, plan).await
}

/// Looks up a field in a list of alternating names and values.
fn field<'a>(fields: &'a Value, name: &str) -> Option<&'a Value> {
    let mut pairs = fields.list().as_chunks::<2>().0.iter();
    pairs.find(|pair| pair[0].text() == Some(name)).map(|pair| &pair[1])
}

fn address(host: Option<&Value>, port: Option<&Value>) -> Option<String> {
    Some(format!("{}:{}", host?.text()?, port?.text()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_epoch_wins_and_then_the_first_reachable_sentinel() {
        let winner = |reports: &[(i64, &str, bool)]| {
            let status = |&(epoch, master, is_reachable): &(i64, &str, bool)| Status {
                report: Some(Report {
                    epoch,
                    master: master.into(),
                    replicas: Vec::new(),
                }),
                error: (!is_reachable).then(|| "timed out".into()),
            };
            let statuses: Vec<_> = [Status::default()].into_iter().chain(reports.iter().map(status)).collect();
            newest(&statuses).map(|report| report.master.clone()).unwrap_or_default()
        };
        assert_eq!(winner(&[]), "");
        assert_eq!(winner(&[(1, "old", true), (2, "new", true), (1, "old", true)]), "new");
        assert_eq!(winner(&[(1, "old", true), (2, "new", false)]), "new");
        assert_eq!(winner(&[(1, "a", false), (1, "b", true), (1, "c", true)]), "b");
    }
}
