//! Runs a test again in private network, mount and PID namespaces, so that everything is cleaned up however it ends.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// The `unshare` flags for private namespaces. All their processes are killed when the first one exits.
const UNSHARE_FLAGS: [&str; 6] = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];

/// Runs the test with this name and these environment variables, and forwards its output. It must call [`end_with_parent`].
pub fn rerun(test: &str, variables: &[(&str, &str)]) -> Result<()> {
    let mut again = Command::new("unshare");
    again
        .args(UNSHARE_FLAGS)
        .arg(std::env::current_exe().context("find this program")?);
    again
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .envs(variables.iter().copied());
    let mut inside = again
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("start unshare")?;
    // The pipe stays open while this process lives, and the child exits when it closes.
    let _lives = inside.stdin.take();
    let reported = BufReader::new(inside.stdout.take().expect("it is a pipe"));
    reported.lines().map_while(Result::ok).for_each(|line| println!("{line}"));
    let ended = inside.wait().context("wait for the test")?;
    ensure!(ended.success(), "see above");
    Ok(())
}

/// Exits this process when its parent is gone.
pub fn end_with_parent() {
    base::thread::spawn("test-parent", || {
        let _end = std::io::stdin().read(&mut [0]);
        std::process::exit(1);
    });
}
