//! `ferrite ctl`: reads and writes data, and inspects and administers a cluster through its public protocol.
//!
//! Results go to standard output, as text or (`--json`) as one object per line. Diagnostics go to standard error.

#[macro_use]
mod pipe;

mod apply;
mod backup_key;
mod backups;
mod certificates;
mod compact;
mod compare;
mod data;
mod direct;
mod encryption;
mod entry;
mod feed;
mod flashback;
mod floor;
mod gc;
mod groups;
mod help;
mod inspect;
mod jobs;
mod keyspace;
mod kind;
mod lease;
mod listing;
mod locks;
mod member;
mod new_tenant;
mod offline;
mod output;
mod point_in_time;
mod profile;
mod progress;
mod range;
mod retire;
mod role;
mod rule;
mod safe_to_stop;
mod schedule;
mod signals;
mod standby;
mod status;
mod store_removal;
mod support;
mod tenants;
mod text;
mod tikv;
mod transfer;
mod txn;
mod txn_data;
mod unsafe_recovery;
mod upgrade;
mod watch;

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use base::{TimeSpan, Timings};
use client::{Api, ClientOptions, Hint, Identity, Keyspace, RawClient, TlsOptions, TxnClient};
use futures::FutureExt;
use futures::future::LocalBoxFuture;

use groups::{DataCommand, DebugCommand, PlacementCommand, SecurityCommand};
use output::Output;
use pipe::{IfClosed, Pipe};
use text::Form;

pub use backup::redact_urls;
pub use help::with_grouped_help;
pub use lease::supervisor::{SuperviseArgs, supervise};
pub use offline::{LoadSettings, Settings};
pub use retire::{remove_host, revoke_host};

const EXAMPLES: &str = r#"Examples:
  ferrite ctl put greeting hello                   write a key
  ferrite ctl get greeting                         exit code 1 if not found
  ferrite ctl scan --prefix user/ --json           list keys and values
  ferrite ctl apply add visits 1                   checks, writes and counters in one atomic step
  ferrite ctl data import users.csv                load CSV or JSON Lines
  ferrite ctl status                               the cluster's health
  ferrite ctl backup create --to DIR               an online backup
  ferrite ctl grants add app write --prefix app/   confine a certificate

Conventions:
  Keys      those of `open` and HTTP, which are transactional. --raw selects the others
  Bytes     arguments are literal, and a pipe gets exact bytes, unless you pass --escaped or --hex
  Lists     `store` and `store list` both list, and so do the other nouns
  Removal   `remove` for the objects of a cluster, and `del` for keys
  Ranges    --start KEY and --end KEY, which is exclusive, or --prefix PREFIX
  Times     2026-12-28T14:03:07Z, '2026-12-28 14:03:07 +0000', '... UTC', or a timestamp
  Spans     300ms, 90s, 10m, 26h, 14d

Each command has its own --help. For troubleshooting, see docs/operate/monitor.md.
Exit codes: 0 done, 1 no (not found), 2 error. If the output is a pipe that closes, `scan`, `watch`
and `data export` stop with 0. All other commands run to their end."#;

/// For direct connections to stores, which bypass the client.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Read and write data, and inspect and administer a cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// A profile with the addresses, certificates and keyspace. Other flags override it.
    #[arg(
        long,
        value_name = "FILE",
        env = "FERRITE_PROFILE",
        global = true,
        help_heading = "Connection"
    )]
    pub profile: Option<PathBuf>,
    /// PD addresses or an entry port, as comma-separated `host:port`.
    #[arg(
        long,
        value_name = "ADDR",
        default_value = "127.0.0.1:2379",
        env = "FERRITE_PD_ADDR",
        global = true,
        help_heading = "Connection"
    )]
    pub pd_addr: String,
    /// Use API V2 with this keyspace name or numeric id [default: API V1].
    #[arg(long, value_name = "NAME|ID", global = true, help_heading = "Connection")]
    pub keyspace: Option<String>,
    /// Timeout of one request, including retries.
    #[arg(long, value_name = "SPAN", default_value = "5s", value_parser = str::parse::<TimeSpan>, global = true, help_heading = "Connection")]
    pub timeout: TimeSpan,
    /// Read and print keys and values as hexadecimal.
    #[arg(long, global = true, help_heading = "Output")]
    pub hex: bool,
    /// Read and print keys and values with the escapes \n \r \t \\ and \xNN.
    #[arg(long, global = true, help_heading = "Output")]
    pub escaped: bool,
    /// Read and print keys as tuples, such as '("user", 42)'.
    #[arg(long, global = true, help_heading = "Output")]
    pub tuple: bool,
    /// Print JSON, one object per line. IDs and timestamps are strings, and bytes that are not UTF-8 are {"hex": "..."}.
    #[arg(long, global = true, help_heading = "Output")]
    pub json: bool,
    /// CA certificate of the cluster (PEM). Enables TLS.
    #[arg(
        long,
        value_name = "FILE",
        env = "FERRITE_CA_PATH",
        global = true,
        help_heading = "Connection"
    )]
    pub ca_path: Option<PathBuf>,
    /// Client certificate (PEM).
    #[arg(
        long,
        value_name = "FILE",
        env = "FERRITE_CERT_PATH",
        global = true,
        requires = "key_path",
        help_heading = "Connection"
    )]
    pub cert_path: Option<PathBuf>,
    /// Private key of the client certificate (PEM).
    #[arg(
        long,
        value_name = "FILE",
        env = "FERRITE_KEY_PATH",
        global = true,
        requires = "cert_path",
        help_heading = "Connection"
    )]
    pub key_path: Option<PathBuf>,
    /// Change grants, quotas and keyspace states even in a standby or a fenced cluster. A standby's follower undoes that.
    #[arg(long, global = true, hide_short_help = true, help_heading = "Connection")]
    pub ignore_role: bool,
    /// The defaults, except in tests.
    #[arg(skip = Timings::from_env())]
    pub timings: Timings,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    Get(data::GetArgs),
    Put(data::PutArgs),
    Del(data::DelArgs),
    Scan(data::ScanArgs),
    Apply(apply::ApplyArgs),
    Outcome(txn_data::OutcomeArgs),
    Lock(lease::LockArgs),
    Watch(watch::WatchArgs),
    Standby(standby::StandbyArgs),
    /// Print the cluster's health and the reasons for it; exit code 1 unless it is healthy.
    Status,
    SafeToStop(safe_to_stop::SafeToStopArgs),
    Upgrade(upgrade::UpgradeArgs),
    Backup(backups::BackupArgs),
    Restore(backups::RestoreArgs),
    Flashback(flashback::FlashbackArgs),
    Job(jobs::JobArgs),
    Store(schedule::StoreArgs),
    Region(inspect::RegionArgs),
    Member(member::MemberArgs),
    Tenant(new_tenant::TenantArgs),
    Keyspace(keyspace::KeyspaceArgs),
    Grants(tenants::GrantsArgs),
    Feed(feed::FeedArgs),
    Gc(gc::GcArgs),
    UnsafeRecover(unsafe_recovery::UnsafeRecoverArgs),
    Offline(offline::OfflineArgs),
    Txn(txn::TxnArgs),
    #[command(subcommand)]
    Data(DataCommand),
    #[command(subcommand)]
    Placement(PlacementCommand),
    #[command(subcommand)]
    Security(SecurityCommand),
    #[command(subcommand)]
    Debug(DebugCommand),
}

impl Command {
    /// Returns true if the command destroys something in all keyspaces, although `--keyspace` would seem to limit it.
    fn destroys_across_keyspaces(&self) -> bool {
        match self {
            Command::Backup(backup) => backup.is_prune(),
            Command::Gc(gc) => gc.is_removal(),
            Command::UnsafeRecover(_) => true,
            _ => false,
        }
    }

    fn if_output_closes(&self) -> IfClosed {
        match self {
            Command::Scan(_) | Command::Watch(_) => IfClosed::Stop,
            _ => IfClosed::Continue,
        }
    }
}

impl Args {
    fn form(&self) -> anyhow::Result<Form> {
        ensure!(
            !self.hex || !(self.tuple || self.escaped),
            "--hex cannot be combined with --tuple or --escaped: omit one of them"
        );
        Ok(match self {
            Args { hex: true, .. } => Form::Hex,
            Args { tuple: true, .. } => Form::Tuple {
                is_escaped: self.escaped,
            },
            Args { escaped: true, .. } => Form::Escaped,
            _ => Form::Literal,
        })
    }
}

/// Runs one command. The exit code is 0 for success and 1 for a negative result. The caller turns an error into 2.
pub async fn run(args: Args, load: LoadSettings) -> anyhow::Result<ExitCode> {
    ensure!(
        args.keyspace.is_none() || !args.command.destroys_across_keyspaces(),
        "nothing was changed: this command affects all keyspaces, and cannot be limited to one; omit --keyspace"
    );
    let (requirement, site) = (tikv::FerriteRequirement::of(&args), site(&args));
    match (execute(args, load).await, requirement) {
        (Err(error), _) if floor::is_too_old(&error) => Err(error),
        (Err(error), Some(requirement)) => Err(requirement.explain(error).await),
        (Err(error), None) => Err(role::explain(&site, error).await),
        (outcome, _) => outcome,
    }
}

async fn execute(args: Args, load: LoadSettings) -> anyhow::Result<ExitCode> {
    let stdout = Pipe(io::stdout(), args.command.if_output_closes());
    let mut out = Output::new(io::BufWriter::new(stdout), args.json, args.form()?);
    out.is_terminal = io::stdout().is_terminal();
    if let Command::Lock(lock) = &args.command {
        return lease::run(&args, out, lock).boxed_local().await.map_err(advise);
    }
    let done = dispatch(&args, &mut out, load).await;
    finish(done, out)
}

/// Each command has its own future, because the largest would otherwise set the size of all.
fn dispatch<'a>(args: &'a Args, out: &'a mut Output<impl Write>, load: LoadSettings) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
    let time = args.timeout.0;
    match &args.command {
        Command::Get(get) => get.run(args, out).boxed_local(),
        Command::Put(put) => put.run(args, out).boxed_local(),
        Command::Del(del) => del.run(args, out).boxed_local(),
        Command::Scan(scan) => scan.run(args, out).boxed_local(),
        Command::Apply(batch) => with_txn(args, async move |client| apply::run(client, out, batch).await),
        Command::Outcome(outcome) => with_txn(args, async move |client| txn_data::outcome(client, out, outcome).await),
        Command::Txn(script) => with_txn(args, async move |client| txn::run(client, out, script, time).await),
        Command::Lock(_) => unreachable!("it has the exit code of its child"),
        Command::Watch(watch) => watch::run(args, out, watch).boxed_local(),
        Command::Feed(feed) => with_raw(args, async move |client| feed::run(client, out, feed).await),
        Command::Data(DataCommand::Import(import)) => transfer::import::run(args, out, import).boxed_local(),
        Command::Data(DataCommand::Export(export)) => transfer::export::run(args, out, export).boxed_local(),
        Command::Data(DataCommand::Migrate(migrate)) => transfer::migrate::run(args, out, migrate).boxed_local(),
        Command::Data(DataCommand::Compact(stores)) => {
            with_raw(args, async move |client| compact::run(client, out, stores).await)
        }
        Command::Status => status::run(args, out).boxed_local(),
        Command::Store(store) => with_raw(args, async move |client| run_store(client, out, store, time).await),
        Command::Member(member) => with_raw(args, async move |client| member::run(client, out, member, time).await),
        Command::Region(region) => with_raw(args, async move |client| inspect::regions(args, client, out, region).await),
        Command::Placement(placement) => with_raw(args, async move |client| match placement {
            PlacementCommand::Rule(rule) => rule::run(args, client, out, rule).await,
            PlacementCommand::Scheduler(scheduler) => schedule::scheduler(client, out, scheduler, time).await,
            PlacementCommand::Operator(operator) => schedule::operator(client, out, operator).await,
            PlacementCommand::Hot(hot) => schedule::hot(client, out, hot).await,
        }),
        Command::SafeToStop(stop) => safe_to_stop::run(args, out, stop).boxed_local(),
        Command::Upgrade(upgrade) => upgrade::run(args, out, upgrade).boxed_local(),
        Command::Gc(gc) => with_raw(args, async move |client| gc::run(args, client, out, gc).await),
        Command::Backup(backup) => backups::backup(args, out, backup).boxed_local(),
        Command::Restore(restore) => backups::restore(args, out, restore).boxed_local(),
        Command::Flashback(flashback) => flashback::run(args, out, flashback).boxed_local(),
        Command::Standby(standby) => standby::run(args, out, standby).boxed_local(),
        Command::Job(job) => jobs::run(args, out, job).boxed_local(),
        Command::Tenant(tenant) => new_tenant::run(args, out, tenant).boxed_local(),
        Command::Keyspace(keyspace) => keyspace::run(args, out, keyspace).boxed_local(),
        Command::Grants(grants) => tenants::grants(args, out, grants).boxed_local(),
        Command::Security(SecurityCommand::Certificates(names)) => certificates::run(args, out, names).boxed_local(),
        Command::Security(SecurityCommand::Encryption(keys)) => encryption::run(args, out, keys).boxed_local(),
        Command::Debug(DebugCommand::SupportBundle(bundle)) => support::run(args, out, bundle).boxed_local(),
        Command::Debug(DebugCommand::Locks(locks)) => with_txn(args, async move |client| locks::locks(client, out, locks).await),
        Command::Debug(DebugCommand::Mvcc { key }) => with_txn(args, async move |client| locks::mvcc(client, out, key).await),
        Command::Debug(DebugCommand::Tso) => with_raw(args, async move |client| inspect::tso(client, out).await),
        Command::UnsafeRecover(rescue) => with_raw(args, async move |client| {
            unsafe_recovery::run(client, out, rescue, time).await
        }),
        Command::Offline(offline) => std::future::ready(offline::run(out, offline, load)).boxed_local(),
    }
}

fn with_raw<'a>(
    args: &'a Args,
    run: impl AsyncFnOnce(&RawClient) -> anyhow::Result<bool> + 'a,
) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
    Box::pin(async move { run(&connect(args).await?).await })
}

fn with_txn<'a>(
    args: &'a Args,
    run: impl AsyncFnOnce(&TxnClient) -> anyhow::Result<bool> + 'a,
) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
    Box::pin(async move {
        let client = connect_txn(args).await?;
        let done = run(&client).await;
        // The client removes locks in the background, also after a failed commit. Exiting now would leave them behind.
        client.settled().await;
        done
    })
}

async fn run_store(
    client: &RawClient,
    out: &mut Output<impl Write>,
    store: &schedule::StoreArgs,
    time: Duration,
) -> anyhow::Result<bool> {
    match (store.change()?, store.id) {
        (Some(change), _) => {
            if let Some(schedule::StoreAction::Remove { id, .. }) = store.action {
                store_removal::check(client, id).boxed_local().await?;
            }
            schedule::change(client, change, time).await
        }
        (None, Some(id)) => inspect::store(client, out, id).await,
        (None, None) => inspect::stores(client, out).await,
    }
}

/// Flushes the output and returns the exit code.
fn finish(done: anyhow::Result<bool>, mut out: Output<impl Write>) -> anyhow::Result<ExitCode> {
    let done = done.and_then(|yes| match out.flush() {
        Err(error) if !pipe::has_reader_left(&error) => Err(error.into()),
        _ => Ok(yes),
    });
    match done {
        Ok(true) => Ok(ExitCode::SUCCESS),
        Ok(false) => Ok(ExitCode::from(1)),
        Err(error) => match error.downcast_ref::<io::Error>() {
            Some(closed) if pipe::has_reader_left(closed) => Ok(ExitCode::SUCCESS),
            Some(_) => Err(error).context("write to standard output"),
            None => Err(advise(error)),
        },
    }
}

fn endpoints(args: &Args) -> Vec<&str> {
    args.pd_addr.split(',').map(str::trim).collect()
}

fn api(keyspace: Option<&str>) -> Api {
    let parse = |text: &str| text.parse().map_or_else(|_| Keyspace::Name(text.to_owned()), Keyspace::Id);
    keyspace.map(parse).map_or(Api::V1, Api::V2)
}

/// Resolves `--keyspace`, for a command whose connection covers all keyspaces.
async fn keyspace_id(args: &Args, cluster: &recovery::Cluster) -> anyhow::Result<Option<u32>> {
    Ok(recovery::transfer::keyspace_id(&site(args), cluster).await?)
}

fn tls_options(ca: &Option<PathBuf>, certificate: &Option<PathBuf>, key: &Option<PathBuf>) -> Option<TlsOptions> {
    let identity = certificate.clone().zip(key.clone()).map(|(certificate, key)| Identity {
        certificate: certificate.into(),
        key: key.into(),
    });
    Some(TlsOptions {
        authority: ca.clone()?.into(),
        identity,
    })
}

fn options(args: &Args) -> ClientOptions {
    // One request at a time gains nothing from a shared stream.
    ClientOptions {
        api: api(args.keyspace.as_deref()),
        deadline: args.timeout.0,
        tls: tls_options(&args.ca_path, &args.cert_path, &args.key_path),
        batch_commands: false,
        ..Default::default()
    }
}

fn site(args: &Args) -> recovery::Site {
    recovery::Site {
        endpoints: endpoints(args).into_iter().map(str::to_owned).collect(),
        options: options(args),
        timings: args.timings,
    }
}

async fn connect(args: &Args) -> anyhow::Result<RawClient> {
    Ok(RawClient::connect(&endpoints(args), options(args)).await?)
}

async fn connect_for_job(args: &Args) -> backup::Result<recovery::Cluster> {
    site(args).connect().await
}

async fn connect_txn(args: &Args) -> anyhow::Result<TxnClient> {
    Ok(TxnClient::connect(&endpoints(args), options(args)).await?)
}

/// Adds advice to an error that does not include any.
fn advise(error: anyhow::Error) -> anyhow::Error {
    use client::ErrorCode::{ApiVersionMismatch, MissingKeyspace, NoGrant};
    let Some(failed) = client_error(&error) else {
        return error;
    };
    if let Some(token) = failed.token() {
        let advice = format!("run `ferrite ctl outcome {token}` before you repeat the transaction");
        return error.context(advice);
    }
    match (failed, failed.hint()) {
        (client::Error::PdUnreachable { last: Some(last), .. }, _) if may_require_tls(last) => {
            error.context("no valid response without TLS; if the cluster uses TLS, pass --ca-path, --cert-path and --key-path")
        }
        (client::Error::PdUnreachable { .. } | client::Error::BadAddress { .. }, _) => error,
        (client::Error::Tls { .. } | client::Error::Certificates(_), _) => {
            error.context("check --ca-path, --cert-path and --key-path")
        }
        _ if matches!(failed.last_code(), Some(ApiVersionMismatch | MissingKeyspace)) => {
            error.context("API V2 requires a keyspace, such as `--keyspace DEFAULT`, and API V1 has none")
        }
        _ if failed.last_code() == Some(NoGrant) => error.context("check the certificate's grants, and --keyspace on API V2"),
        (_, Hint::Retry) => error.context("the request timed out; check `ferrite ctl store`, or raise --timeout"),
        (_, Hint::Configuration) => error.context("check --pd-addr and --keyspace"),
        (_, Hint::RetryTransaction) => error.context("nothing was committed; retry the transaction"),
        (_, Hint::Undetermined | Hint::Refused) => error,
    }
}

fn client_error(error: &anyhow::Error) -> Option<&client::Error> {
    if let Some(recovery::transfer::Error::Client(error)) = error.downcast_ref().map(recovery::transfer::Error::root) {
        return Some(error);
    }
    if let Some(recovery::schedules::Error::Client(error)) = error.downcast_ref() {
        return Some(error);
    }
    error.downcast_ref()
}

/// Returns true if a plaintext connection failed for a reason other than a timeout, a closed port or an unknown host.
fn may_require_tls(error: &client::Error) -> bool {
    let client::Error::Rpc { address, status } = error else {
        return false;
    };
    let is_unconnected = anyhow::Chain::new(&**status).any(|cause| cause.is::<tonic::ConnectError>());
    address.starts_with("http://") && status.code() != tonic::Code::DeadlineExceeded && !is_unconnected
}

#[cfg(test)]
mod tests;
