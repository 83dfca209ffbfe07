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
mod lease;
mod listing;
mod locks;
mod member;
mod new_tenant;
mod offline;
mod other_kind;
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

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use base::{TimeSpan, Timings};
use bytes::Bytes;
use client::{Api, ClientOptions, Hint, Identity, Keyspace, RawClient, TlsOptions, TxnClient};
use futures::FutureExt;

use output::Output;
use pipe::{IfClosed, Pipe};
use text::Form;

pub use backup::redact_urls;
pub use help::with_grouped_help;
pub use lease::supervisor::{SuperviseArgs, supervise};
pub use offline::{LoadSettings, Settings};
pub use retire::{remove_host, revoke_host};

const EXAMPLES: &str = r#"Examples:
  ferrite ctl put --txn greeting 'hello\nworld'    escapes \n \r \t \\ \xNN work in input and output
  ferrite ctl get --txn greeting                   exit code 1 if not found
  ferrite ctl scan --txn --prefix user/ --json     at most 100 keys, unless you pass --limit
  ferrite ctl apply add visits 1                   checks, writes and counters in one atomic step
  ferrite ctl data import --txn users.csv          load CSV or JSON Lines
  ferrite ctl status                               the cluster's health
  ferrite ctl backup create --to DIR               an online backup
  ferrite ctl grants add app write --prefix app/   confine a certificate

Conventions:
  Keys      --txn selects the transactional keys that `open` and HTTP use. Raw keys are separate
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
    /// Read and print keys as tuples, such as '("user", 42)'.
    #[arg(long, global = true, help_heading = "Output")]
    pub tuple: bool,
    /// Print JSON, one object per line.
    #[arg(long, global = true, help_heading = "Output")]
    pub json: bool,
    /// Print JSON for jq and JavaScript: UTF-8 text is not escaped, other bytes are {"hex": "..."}, and IDs and timestamps
    /// are strings.
    #[arg(long, global = true, help_heading = "Output")]
    pub plain_json: bool,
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
    Data(groups::DataCommand),
    #[command(subcommand)]
    Placement(groups::PlacementCommand),
    #[command(subcommand)]
    Security(groups::SecurityCommand),
    #[command(subcommand)]
    Debug(groups::DebugCommand),

    // The spellings of earlier releases.
    #[command(hide = true)]
    DelRange(data::DelRangeArgs),
    #[command(hide = true)]
    Cas(data::CasArgs),
    #[command(hide = true)]
    Import(transfer::import::ImportArgs),
    #[command(hide = true)]
    Export(transfer::export::ExportArgs),
    #[command(hide = true)]
    Migrate(transfer::migrate::MigrateArgs),
    #[command(hide = true)]
    Compact(compact::CompactArgs),
    #[command(hide = true)]
    Promote(standby::promote::PromoteArgs),
    #[command(hide = true)]
    SwitchOver(standby::switch_over::SwitchOverArgs),
    #[command(hide = true)]
    Rule(rule::RuleArgs),
    #[command(hide = true)]
    Scheduler(schedule::SchedulerArgs),
    #[command(hide = true)]
    Operator(schedule::OperatorArgs),
    #[command(hide = true)]
    Hot(schedule::HotArgs),
    #[command(hide = true)]
    Grant(tenants::GrantArgs),
    #[command(hide = true)]
    Revoke(tenants::RevokeArgs),
    #[command(hide = true)]
    Certificates(certificates::CertificatesArgs),
    #[command(hide = true)]
    Encryption(encryption::EncryptionArgs),
    #[command(hide = true)]
    SupportBundle(support::BundleArgs),
    #[command(hide = true)]
    Locks(locks::LocksArgs),
    /// Show all versions and the lock of a transactional key; exit code 1 if there are none.
    #[command(hide = true)]
    Mvcc {
        key: String,
    },
    /// Print a fresh timestamp.
    #[command(hide = true)]
    Tso,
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

    /// Returns true if [`execute_on_txn_keys`] runs the command.
    fn is_on_txn_keys(&self) -> bool {
        match self {
            Command::Get(get) => get.txn,
            Command::Put(put) => put.txn,
            Command::Del(del) => del.txn,
            Command::DelRange(range) => range.txn,
            Command::Scan(scan) => scan.txn,
            Command::Apply(_) | Command::Outcome(_) | Command::Txn(_) | Command::Mvcc { .. } | Command::Locks(_) => true,
            _ => false,
        }
    }

    /// Returns true if the command's region boundaries are given as transactional keys.
    fn names_txn_keys(&self) -> bool {
        match self {
            Command::Region(region) => region.txn,
            Command::Rule(rule) => matches!(&rule.action, Some(rule::RuleAction::Set(set)) if set.txn),
            _ => false,
        }
    }
}

/// Runs one command. The exit code is 0 for success and 1 for a negative result. The caller turns an error into 2.
pub async fn run(mut args: Args, load: LoadSettings) -> anyhow::Result<ExitCode> {
    args.command = args.command.ungrouped();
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
    let mut out = Output::new(io::BufWriter::new(stdout), args.json, Form::new(args.hex));
    if args.tuple {
        ensure!(!args.hex, "--tuple and --hex cannot be combined: omit one of them");
        out.form = Form::Tuple { is_utf8: false };
    }
    if args.plain_json {
        out.use_plain_json();
    }
    match &args.command {
        Command::Import(import) => return finish(transfer::import::run(&args, &mut out, import).boxed_local().await, out),
        Command::Export(export) => return finish(transfer::export::run(&args, &mut out, export).boxed_local().await, out),
        Command::Migrate(migrate) => return finish(transfer::migrate::run(&args, &mut out, migrate).boxed_local().await, out),
        Command::Standby(standby) => return finish(standby::run(&args, &mut out, standby).boxed_local().await, out),
        Command::Promote(promote) => {
            return finish(
                standby::promote::run(&args, &mut out, &promote.forced()).boxed_local().await,
                out,
            );
        }
        Command::SwitchOver(switch) => {
            let done = standby::switch_over::run(&args, &mut out, switch);
            return finish(done.boxed_local().await, out);
        }
        Command::Backup(backup) => return finish(backups::backup(&args, &mut out, backup).boxed_local().await, out),
        Command::Restore(restore) => return finish(backups::restore(&args, &mut out, restore).boxed_local().await, out),
        Command::Flashback(flashback) => return finish(flashback::run(&args, &mut out, flashback).boxed_local().await, out),
        Command::Job(job) => return finish(jobs::run(&args, &mut out, job).boxed_local().await, out),
        Command::Offline(offline) => return finish(offline::run(&mut out, offline, load), out),
        Command::SupportBundle(bundle) => return finish(support::run(&args, &mut out, bundle).boxed_local().await, out),
        Command::Certificates(certificates) => {
            return finish(certificates::run(&args, &mut out, certificates).boxed_local().await, out);
        }
        Command::Keyspace(keyspace) => return finish(keyspace::run(&args, &mut out, keyspace).boxed_local().await, out),
        Command::Tenant(tenant) => return finish(new_tenant::run(&args, &mut out, tenant).boxed_local().await, out),
        Command::Grant(grant) => return finish(tenants::grant(&args, out.form, grant).boxed_local().await, out),
        Command::Revoke(revoke) => return finish(tenants::revoke(&args, out.form, revoke).boxed_local().await, out),
        Command::Grants(grants) => return finish(tenants::grants(&args, &mut out, grants).boxed_local().await, out),
        Command::Status => return finish(status::run(&args, &mut out).await, out),
        Command::Encryption(keys) => return finish(encryption::run(&args, &mut out, keys).boxed_local().await, out),
        Command::SafeToStop(stop) => return finish(safe_to_stop::run(&args, &mut out, stop).boxed_local().await, out),
        Command::Upgrade(upgrade) => return finish(upgrade::run(&args, &mut out, upgrade).boxed_local().await, out),
        Command::Lock(lock) => return lease::run(&args, out, lock).boxed_local().await.map_err(advise),
        Command::Watch(watch) => return finish(watch::run(&args, &mut out, watch).boxed_local().await, out),
        _ => {}
    }
    if args.command.is_on_txn_keys() {
        return finish(execute_on_txn_keys(&args, &mut out).boxed_local().await, out);
    }
    let (client, time) = (connect(&args).await.map_err(advise)?, args.timeout.0);
    let txn = if args.command.names_txn_keys() {
        Some(connect_txn(&args).await.map_err(advise)?)
    } else {
        None
    };
    let boundary = |key: Bytes| match &txn {
        Some(txn) => txn.border(key),
        None => client.border(key),
    };
    let done = match args.command {
        Command::Get(ref get) => data::get(&args, &client, &mut out, get).await,
        Command::Put(put) => data::put(&client, &mut out, &put).await,
        Command::DelRange(ref range) => data::del_range(&args, &client, &out, range).await,
        Command::Cas(swap) => data::cas(&client, &mut out, &swap).await,
        Command::Compact(compact) => compact::run(&client, &mut out, &compact).await,
        Command::Del(ref del) => data::del(&args, &client, &mut out, del).await,
        Command::Scan(ref scan) => data::scan(&args, &client, &mut out, scan).await,
        Command::Import(_)
        | Command::Export(_)
        | Command::Migrate(_)
        | Command::Standby(_)
        | Command::Promote(_)
        | Command::SwitchOver(_)
        | Command::Backup(_)
        | Command::Restore(_)
        | Command::Flashback(_)
        | Command::Job(_) => {
            unreachable!("transfers connect by themselves")
        }
        Command::Store(store) => match (store.change()?, store.id) {
            (Some(change), _) => {
                if let Some(schedule::StoreAction::Remove { id, .. }) = store.action {
                    store_removal::check(&client, id).boxed_local().await?;
                }
                schedule::change(&client, change, time).await
            }
            (None, Some(id)) => inspect::store(&client, &mut out, id).await,
            (None, None) => inspect::stores(&client, &mut out).await,
        },
        Command::Scheduler(scheduler) => schedule::scheduler(&client, &mut out, &scheduler, time).await,
        Command::Operator(operator) => schedule::operator(&client, &mut out, &operator).await,
        Command::Rule(rule) => rule::run(&client, &mut out, &rule, boundary, time).await,
        Command::Hot(hot) => schedule::hot(&client, &mut out, &hot).await,
        Command::Region(region) => inspect::regions(&client, &mut out, &region, boundary).await,
        Command::Member(member) => member::run(&client, &mut out, &member, time).await,
        Command::Keyspace(_) | Command::Grant(_) | Command::Revoke(_) | Command::Grants(_) => unreachable!("served above"),
        Command::Feed(feed) => feed::run(&client, &mut out, &feed).boxed_local().await,
        Command::Gc(ref gc) => gc::run(&args, &client, &mut out, gc).boxed_local().await,
        Command::UnsafeRecover(rescue) => unsafe_recovery::run(&client, &mut out, &rescue, time).await,
        Command::Status | Command::SafeToStop(_) | Command::Encryption(_) => unreachable!("served above, without a client"),
        Command::Data(_) | Command::Placement(_) | Command::Security(_) | Command::Debug(_) => unreachable!("it is ungrouped"),
        Command::Tso => inspect::tso(&client, &mut out).await,
        Command::Txn(_)
        | Command::Apply(_)
        | Command::Outcome(_)
        | Command::Mvcc { .. }
        | Command::Locks(_)
        | Command::Lock(_)
        | Command::Watch(_)
        | Command::Upgrade(_)
        | Command::Offline(_)
        | Command::Certificates(_)
        | Command::Tenant(_)
        | Command::SupportBundle(_) => {
            unreachable!("served above, by a client of its own or by none")
        }
    };
    finish(done, out)
}

async fn execute_on_txn_keys(args: &Args, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
    let (client, timeout) = (connect_txn(args).await?, args.timeout.0);
    let done = match &args.command {
        Command::Get(get) => txn_data::get(args, &client, out, get).await,
        Command::Put(put) => txn_data::put(&client, out, put).await,
        Command::Del(del) => txn_data::del(args, &client, out, del).await,
        Command::DelRange(range) => txn_data::del_range(args, &client, out, range).await,
        Command::Scan(scan) => txn_data::scan(args, &client, out, scan).await,
        Command::Apply(batch) => apply::run(&client, out, batch).await,
        Command::Outcome(outcome) => txn_data::outcome(&client, out, outcome).await,
        Command::Txn(script) => txn::run(&client, out, script, timeout).await,
        Command::Mvcc { key } => locks::mvcc(&client, out, key).await,
        Command::Locks(locks) => locks::locks(&client, out, locks).await,
        _ => unreachable!("the command is on transactional keys"),
    };
    // The client removes locks in the background, also after a failed commit. Exiting now would leave them behind.
    client.settled().await;
    done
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
    use client::AbortKind::{ApiVersionMismatch, MissingKeyspace, NoGrant};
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
        _ if matches!(failed.abort_kind(), Some(ApiVersionMismatch | MissingKeyspace)) => {
            error.context("API V2 requires a keyspace, such as `--keyspace DEFAULT`, and API V1 has none")
        }
        _ if failed.abort_kind() == Some(NoGrant) => error.context("check the certificate's grants, and --keyspace on API V2"),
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
