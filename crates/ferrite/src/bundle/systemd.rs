//! The account and the units that the package installs.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::MonoTime;

const NODE: &str = "ferrite";
const AGENT: &str = "ferrite-agent";
/// Long enough to see a start fail at once, as it does if a port is taken.
const WATCH_START: Duration = Duration::from_secs(1);
const POLL_PAUSE: Duration = Duration::from_millis(200);

/// Returns the group of the units' user.
pub fn service_group() -> Result<u32> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "run this command as root, or pass --root DIR"
    );
    let group = output("id", &["-g", "ferrite"]).context("first install Ferrite's package; see docs/operate/install.md")?;
    group.parse().context("read the group of the user ferrite")
}

/// Enables both units, and makes them use the installed files. Returns true if the node was already running. A node that the
/// operator has stopped is started only if it `is_new`, because its data may be unfit to serve.
///
/// It does not wait until the node is ready, because the first nodes of a cluster wait for each other.
pub fn start_or_reload(is_new: bool, is_agent_changed: bool) -> Result<bool> {
    if !is_new && state()? == "dead" {
        if is_agent_changed {
            systemctl(&["try-restart", "--no-block", AGENT])?;
        }
        eprintln!("the node stays stopped; to start it, run `systemctl enable --now {NODE} {AGENT}`");
        return Ok(false);
    }
    systemctl(&["enable", NODE, AGENT])?;
    let was_running = matches!(state()?.as_str(), "start" | "running" | "reload");
    if was_running {
        // `reload` would wait until a starting node is ready.
        systemctl(&["kill", "--kill-who=main", "--signal=HUP", NODE])?;
    } else {
        // Unlike `start`, this also ends the pause after a failed attempt.
        launch("restart", NODE)?;
    }
    launch(if is_agent_changed { "restart" } else { "start" }, AGENT)?;
    if was_running {
        eprintln!("reloaded the node");
    } else {
        watch_start()?;
        eprintln!("started the node; `ferrite ctl status` shows when it has joined the others");
    }
    Ok(was_running)
}

/// Stops both units, also after a reboot.
pub fn disable() -> Result<()> {
    systemctl(&["disable", "--now", AGENT])?;
    systemctl(&["disable", "--now", NODE]).map(drop)
}

fn launch(verb: &str, unit: &str) -> Result<()> {
    // This lifts the limit on restarts. It fails for a unit that has never run.
    let _ = systemctl(&["reset-failed", unit]);
    systemctl(&[verb, "--no-block", unit]).map(drop)
}

fn watch_start() -> Result<()> {
    let deadline = MonoTime::now() + WATCH_START;
    while MonoTime::now() < deadline {
        std::thread::park_timeout(POLL_PAUSE);
        match state()?.as_str() {
            "running" => break,
            "failed" | "auto-restart" => bail!("the node has exited; see `journalctl -u {NODE}`, and then repeat the command"),
            _ => {}
        }
    }
    Ok(())
}

fn state() -> Result<String> {
    systemctl(&["show", "--property=SubState", "--value", NODE])
}

fn systemctl(args: &[&str]) -> Result<String> {
    output("systemctl", args)
}

fn output(program: &str, args: &[&str]) -> Result<String> {
    let output = Command::new(program)
        .args(args)
        .output()
        .with_context(|| format!("run {program}"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`{program} {}` failed: {}",
        args.join(" "),
        error.trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
