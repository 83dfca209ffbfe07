//! Runs a script in its own directory, and in its own network, mount and PID namespaces. It can therefore use the default ports and
//! the paths of a real installation, and leaves no process behind.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::bindings;
use crate::workspace::{self, Profile};

const NAMESPACES: [&str; 4] = ["--net", "--pid", "--mount-proc", "--kill-child"];
const TIMEOUT_SECONDS: u32 = 300;
const PRELUDE: &str = concat!(
    include_str!("sandbox.sh"),
    include_str!("steps.sh"),
    include_str!("helpers.sh")
);
/// Names the longest random pause before a command, in milliseconds. Pauses expose the races of a page.
const PAUSE_VARIABLE: &str = "FERRITE_DOCS_PAUSE_MS";
/// A transcript has at most this many of the last lines of each command.
const TRANSCRIPT_LINES: usize = 60;

/// Where the programs under test are.
pub struct Programs {
    pub binaries: PathBuf,
    pub python_path: OsString,
}

impl Programs {
    pub fn built_last() -> Programs {
        Programs {
            binaries: workspace::binary(Profile::Dev, ""),
            python_path: bindings::python_path().into(),
        }
    }
}

/// Runs `script`, and writes `dir/transcript`. After a failure, the error is the transcript, and the script's files stay in `dir`.
pub fn run(dir: &Path, script: &str, api_version: &str, programs: &Programs) -> Result<()> {
    run_with(dir, script, api_version, programs, TIMEOUT_SECONDS, None)
}

/// Like [`run`]. With an `image`, the script's machines are containers (tests/manual/containers.sh), which require root.
pub fn run_with(
    dir: &Path,
    script: &str,
    api_version: &str,
    programs: &Programs,
    seconds: u32,
    image: Option<&Path>,
) -> Result<()> {
    workspace::empty_dir(dir.to_owned())?;
    let home = dir.join("home");
    imitate_checkout(&home, programs)?;
    fs::write(dir.join("page.sh"), format!("{}{PRELUDE}{script}", settings(seconds)?))?;
    let path = format!("{}:{}", programs.binaries.display(), system_path()?);
    let mut bash = Command::new("timeout");
    bash.args(["--foreground", "--signal=KILL", &seconds.to_string(), "unshare"]);
    bash.arg(if image.is_some() { "--cgroup" } else { "--map-root-user" });
    bash.args(NAMESPACES).args(["bash", "page.sh"]).current_dir(dir);
    bash.env_clear().env("PATH", &path).env("HOME", &home).env("LANG", "C.UTF-8");
    bash.env("PYTHONPATH", &programs.python_path).env("API", api_version);
    bash.envs(image.map(|image| ("DEBIAN_IMAGE", image)));
    if script
        .split(|letter: char| !letter.is_alphanumeric())
        .any(|word| word == "go")
    {
        let go = bindings::go::toolchain()?;
        bash.env("PATH", format!("{}:{path}", go.bin.display()));
        bash.env("GOCACHE", go.cache).env("GOFLAGS", "-buildvcs=false");
    }
    let log = File::create(dir.join("log"))?;
    let status = bash
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .status()
        .context("start timeout")?;

    let transcript = transcript(dir)?;
    if status.success() {
        workspace::empty_dir(dir.to_owned())?;
    }
    fs::write(dir.join("transcript"), &transcript)?;
    ensure!(
        status.success(),
        "{transcript}the last command failed, or the page exceeded {seconds} s ({status})"
    );
    Ok(())
}

/// Returns the assignments of the variables that the prelude reads.
fn settings(seconds: u32) -> Result<String> {
    let pause_ms = std::env::var(PAUSE_VARIABLE).map_or(Ok(0), |text| text.parse::<u16>());
    let pause_ms = pause_ms.with_context(|| format!("{PAUSE_VARIABLE} must be a number of milliseconds"))?;
    Ok(format!("_timeout={seconds} _pause_ms={pause_ms}\n"))
}

fn system_path() -> Result<String> {
    Ok(std::env::var("PATH")? + ":/usr/sbin:/sbin")
}

fn imitate_checkout(home: &Path, programs: &Programs) -> Result<()> {
    fs::create_dir_all(home.join("target"))?;
    for profile in ["target/debug", "target/release"] {
        symlink(&programs.binaries, home.join(profile))?;
    }
    for source in ["bindings", "crates", "docs", "packaging", "services", "tests"] {
        symlink(workspace::root().join(source), home.join(source))?;
    }
    Ok(())
}

/// Joins the files that steps.sh wrote.
fn transcript(dir: &Path) -> Result<String> {
    let mut transcript = String::new();
    for step in 1.. {
        let Ok(output) = fs::read(dir.join(format!("{step}.output"))) else {
            break;
        };
        transcript += &fs::read_to_string(dir.join(format!("{step}.command")))?;
        let output = String::from_utf8_lossy(&output);
        let omitted = output.lines().count().saturating_sub(TRANSCRIPT_LINES);
        if omitted > 0 {
            transcript += &format!("({omitted} lines omitted)\n");
        }
        transcript.extend(output.lines().skip(omitted).flat_map(|line| [line, "\n"]));
    }
    Ok(transcript + &fs::read_to_string(dir.join("log"))?)
}
