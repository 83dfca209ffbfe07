//! Simulated hosts: one network namespace each, connected to the test by a bridge. Nothing is torn down explicitly, because the
//! test runs in private namespaces that disappear with its last process.

use std::io::Write;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

pub struct Lan;

/// Returns the name of a host's network namespace and of its bridge port.
pub fn name(host: usize) -> String {
    format!("host-{host}")
}

pub fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, 10 + host as u8)
}

/// Returns a command that runs on a host.
pub fn on(host: usize, words: &[&str]) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &name(host)]).args(words);
    command
}

impl Lan {
    pub fn build(hosts: usize) -> Result<Lan> {
        // Namespace names are stored in this directory, so mount a private one over it.
        std::fs::create_dir_all("/run/netns").context("make the folder of namespaces")?;
        run_with_input(Command::new("mount").args(["-t", "tmpfs", "none", "/run/netns"]), "")?;
        let bridge = "link set lo up\nlink add lan0 type bridge\nlink set lan0 up\naddress add 10.77.0.1/24 dev lan0\n";
        run_with_input(Command::new("ip").args(["-batch", "-"]), bridge)?;
        for host in 0..hosts {
            let (name, address) = (name(host), address(host));
            let port = format!(
                "netns add {name}\nlink add {name} type veth peer name eth0 netns {name}\nlink set {name} master lan0 up\n"
            );
            run_with_input(Command::new("ip").args(["-batch", "-"]), &port)?;
            let own = format!("link set lo up\nlink set eth0 up\naddress add {address}/24 dev eth0\n");
            run_with_input(Command::new("ip").args(["-n", &name, "-batch", "-"]), &own)?;
        }
        Ok(Lan)
    }

    /// Drops the packets on the bridge that match any of these `nft` expressions. An empty list removes all rules.
    pub fn drop_packets(&self, packets: &[String]) -> Result<()> {
        let rules: String = packets.iter().map(|fits| format!("  ether type ip {fits} drop\n")).collect();
        let hook = |name| format!(" chain {name} {{\n  type filter hook {name} priority 0\n  jump lost\n }}\n");
        let hooks: String = ["forward", "input", "output"].map(hook).concat();
        // The first two lines delete the previous table, if there is one.
        let table = format!(
            "table bridge faults\ndelete table bridge faults\ntable bridge faults {{\n chain lost {{\n{rules} }}\n{hooks}}}\n"
        );
        run_with_input(Command::new("nft").args(["-f", "-"]), &table)
    }

    /// Limits a host's incoming bandwidth to `rate`, in `tc` syntax. `None` removes the limit.
    pub fn limit_bandwidth(&self, host: usize, rate: Option<&str>) -> Result<()> {
        let (name, mut command) = (name(host), Command::new("tc"));
        match rate {
            Some(rate) => command.args([
                "qdisc", "add", "dev", &name, "root", "tbf", "rate", rate, "burst", "32kb", "latency", "400ms",
            ]),
            None => command.args(["qdisc", "del", "dev", &name, "root"]),
        };
        run_with_input(&mut command, "")
    }
}

/// Runs a program with `script` as its standard input.
pub fn run_with_input(command: &mut Command, script: &str) -> Result<()> {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().with_context(|| format!("start {command:?}"))?;
    let mut input = child.stdin.take().expect("it is a pipe");
    input
        .write_all(script.as_bytes())
        .with_context(|| format!("write to {command:?}"))?;
    drop(input);
    let output = child.wait_with_output()?;
    let reported = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}\n{script}", reported.trim());
    Ok(())
}
