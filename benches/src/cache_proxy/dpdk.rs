//! `ferrite-bench cache-proxy-dpdk`: the cache proxy on DPDK's virtual devices, compared with kernel sockets on the same veth.
//!
//! It runs on the private network of `services/dpdk/veth.sh`. The stacks take turns on the device, with one binary and one worker
//! thread. System calls are counted in a second run of each load, because the tracepoint slows them down.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::Process;
use tokio::runtime::Runtime;

use super::Cell;
use super::load::{self, Load, call, connect};
use super::request::{Exchange, KEYS, Protocol, Request, VALUE_BYTES};
use crate::load::{Plan, Sample};
use crate::process::wait_for;
use crate::report::{Goal, Origin, Table};
use crate::spread::{self, Spread};

const REDIS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 6379);
const PROXY: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(192, 0, 2, 10)), 6379);
const LOADS: [Load; 3] = [Load::Single, Load::Saturating, Load::Pipelined];
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(clap::Args)]
pub struct Args {
    /// A `ferrite-cache-proxy` binary with the feature `dpdk`.
    #[arg(long)]
    proxy: PathBuf,
    /// The network stacks to measure.
    #[arg(long, value_delimiter = ',', default_value = "kernel,af-packet,af-xdp")]
    stacks: Vec<Stack>,
    /// Number of times that each load is measured. Results are medians.
    #[arg(long, default_value_t = spread::ROUNDS, value_parser = spread::rounds_parser())]
    rounds: usize,
    /// Duration of each measurement, in milliseconds.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(10..=60_000))]
    millis: u64,
    /// Directory for the result file `cache-proxy-dpdk.md`.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Stack {
    Kernel,
    AfPacket,
    AfXdp,
}

/// The results of one load on one stack, with an entry for each round.
struct Row {
    load: Load,
    stack: Stack,
    samples: Vec<Sample>,
    system_calls: Vec<f64>,
}

impl Stack {
    fn name(self) -> &'static str {
        match self {
            Self::Kernel => "kernel sockets",
            Self::AfPacket => "DPDK, af_packet",
            Self::AfXdp => "DPDK, af_xdp",
        }
    }

    fn device(self) -> Option<&'static str> {
        match self {
            Self::Kernel => None,
            Self::AfPacket => Some("net_af_packet0,iface=dpdk0,framecnt=4096"),
            Self::AfXdp => Some("net_af_xdp0,iface=dpdk0,busy_budget=0"),
        }
    }

    /// Starts the proxy. The kernel has the proxy's address only while it is the stack.
    async fn start(self, program: &Path, dir: &Path) -> Result<Process> {
        let address = format!("{}/24", PROXY.ip());
        let mut config = format!(
            "[server]\nthreads = 1\nallow-insecure = true\n[[pools]]\nname = 'redis'\nlisten = '{PROXY}'\nservers = ['{REDIS}']\n"
        );
        ip(&["-n", "proxy", "address", "flush", "dev", "dpdk0"])?;
        match self.device() {
            Some(device) => config += &format!("[dpdk]\ndevice = '{device}'\naddress = '{address}'\n"),
            None => ip(&["-n", "proxy", "address", "add", &address, "dev", "dpdk0"])?,
        }
        let file = dir.join("proxy.toml");
        std::fs::write(&file, config)?;
        let mut command = Command::new("nsenter");
        command.arg("--net=/run/netns/proxy").arg(program);
        let mut proxy = Process::start("proxy", command.args(["serve", "--config"]).arg(file), dir)?;
        let probe = Exchange::fill(Protocol::Redis, 0..1);
        let answered = wait_for("start the proxy", TIMEOUT, async || call(&connect(PROXY)?, &probe)).await;
        proxy.check_alive()?;
        answered.map(|()| proxy)
    }
}

impl Row {
    fn measure(&mut self, runtime: &Runtime, proxy: &Process, span: Duration) -> Result<()> {
        let cell = Cell {
            request: Request::Get,
            load: self.load,
        };
        let measure = |warm_up| load::measure(runtime, PROXY, cell, Plan { warm_up, span }, || proxy.cpu());
        self.samples.push(measure(span / 5)?);
        let (sample, count) = count_system_calls(proxy.id(), || measure(Duration::ZERO))?;
        self.system_calls
            .push(count as f64 / (sample.per_second * span.as_secs_f64()));
        Ok(())
    }
}

/// Runs the benchmark. Its goal depends on the machine, so missing it is not an error.
pub fn run(args: &Args) -> Result<()> {
    ensure!(
        std::env::var_os("FERRITE_PRIVATE_NETWORK").is_some(),
        "this benchmark requires a private network; run `cargo xtask bench cache-proxy-dpdk`"
    );
    std::fs::create_dir_all(&args.out).context("create --out")?;
    let dir = tempfile::tempdir()?;
    let (origin, runtime) = (Origin::of(dir.path()), crate::load::runtime()?);
    let _redis = runtime.block_on(start_redis(dir.path()))?;
    let mut rows = Vec::new();
    for load in LOADS {
        rows.extend(args.stacks.iter().map(|&stack| Row {
            load,
            stack,
            samples: Vec::new(),
            system_calls: Vec::new(),
        }));
    }
    for round in 0..args.rounds {
        for stack in spread::order(round, args.stacks.len()).map(|at| args.stacks[at]) {
            eprintln!("round {} of {}: {}", round + 1, args.rounds, stack.name());
            let mut proxy = runtime.block_on(stack.start(&args.proxy, dir.path())).context(stack.name())?;
            for row in rows.iter_mut().filter(|row| row.stack == stack) {
                row.measure(&runtime, &proxy, Duration::from_millis(args.millis))
                    .context(stack.name())?;
            }
            proxy.signal(rustix::process::Signal::TERM)?;
            let status = proxy.wait(TIMEOUT)?;
            ensure!(status.success(), "the proxy exited ({status})");
        }
    }

    let markdown = format!(
        "{}\n\nGET of {VALUE_BYTES}-byte values from one Redis server, over one veth; one proxy thread; medians and ranges of {} rounds of {} ms.\n\n{}",
        origin.line(),
        args.rounds,
        args.millis,
        table(&rows)
    );
    println!("{markdown}");
    std::fs::write(args.out.join("cache-proxy-dpdk.md"), &markdown)?;
    if let Some(row) = rows
        .iter()
        .find(|row| row.stack == Stack::AfXdp && matches!(row.load, Load::Saturating))
    {
        let name = format!("system_calls_get_{}_af_xdp", row.load.name());
        let calls = Spread::of(row.system_calls.iter().copied()).map_or(f64::NAN, |spread| spread.median);
        println!("{}", Goal::at_most(name, calls, 0.2).line());
    }
    Ok(())
}

fn table(rows: &[Row]) -> String {
    let mut table = Table::new(&[
        "Load",
        "Stack",
        "p50 µs",
        "p99 µs",
        "Requests/s",
        "Proxy CPU µs/request",
        "System calls/request",
    ]);
    for row in rows {
        let cell = |figure: fn(&Sample) -> f64| spread::cell(row.samples.iter().map(figure));
        table.row(vec![
            row.load.label(),
            row.stack.name().to_owned(),
            cell(|sample| sample.p50_us.into()),
            cell(|sample| sample.p99_us.into()),
            cell(|sample| sample.per_second),
            cell(|sample| sample.cpu_us),
            spread::cell(row.system_calls.iter().copied()),
        ]);
    }
    table.markdown()
}

async fn start_redis(dir: &Path) -> Result<Process> {
    let mut command = Command::new("redis-server");
    command.args(["--bind", &REDIS.ip().to_string(), "--protected-mode", "no", "--save", ""]);
    let mut server = Process::start("redis-server", command.current_dir(dir), dir)?;
    let stream = wait_for("start redis-server", TIMEOUT, async || connect(REDIS)).await;
    server.check_alive()?;
    let stream = stream?;
    for first in (0..KEYS).step_by(100) {
        call(&stream, &Exchange::fill(Protocol::Redis, first..KEYS.min(first + 100))).context("fill redis-server")?;
    }
    Ok(server)
}

/// Counts the system calls of all threads of a process while `work` runs.
fn count_system_calls<T>(pid: u32, work: impl FnOnce() -> Result<T>) -> Result<(T, u64)> {
    const EVENT: &str = "raw_syscalls:sys_enter";
    // perf counts while `cat` runs. Its echo shows that counting has begun, and closing its input ends it.
    let mut perf = Command::new("perf");
    perf.args(["stat", "-x,", "-e", EVENT, "-p", &pid.to_string(), "--", "cat"]);
    perf.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut perf = perf.spawn().context("start perf")?;
    let (mut input, mut echo) = (perf.stdin.take().expect("is piped"), perf.stdout.take().expect("is piped"));
    let result = input
        .write_all(b"\n")
        .and_then(|()| echo.read_exact(&mut [0]))
        .map(|()| work());
    drop(input);
    let report = String::from_utf8(perf.wait_with_output()?.stderr)?;
    let line = report.lines().find(|line| line.contains(EVENT));
    let count = line.and_then(|line| line.split(',').next()?.parse().ok());
    let count = count.with_context(|| format!("perf did not count {EVENT}: {report}"))?;
    Ok((result??, count))
}

fn ip(arguments: &[&str]) -> Result<()> {
    let status = Command::new("ip").args(arguments).status().context("start ip")?;
    ensure!(status.success(), "ip {} failed", arguments.join(" "));
    Ok(())
}
