//! [`Ctl`]: runs `ferrite ctl`, and checks its exit code.

use std::ffi::OsStr;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::{Cluster, ferrite};

/// One run of `ferrite ctl`. [`Cluster`] has shorthands for the common cases.
#[must_use]
pub struct Ctl<'a> {
    command: Command,
    input: Option<&'a str>,
    /// A failure is reported with its logs.
    cluster: Option<&'a Cluster>,
}

impl<'a> Ctl<'a> {
    /// Runs the binary of this build. `addresses` is the value of `--pd-addr`.
    pub fn at(addresses: &str) -> Ctl<'a> {
        Ctl::of_binary(ferrite(), addresses)
    }

    /// Like [`Ctl::at`], with the binary of any release.
    pub fn of_binary(binary: impl AsRef<OsStr>, addresses: &str) -> Ctl<'a> {
        let mut command = Command::new(binary);
        command.args(["ctl", "--pd-addr", addresses]);
        let (input, cluster) = (None, None);
        Ctl { command, input, cluster }
    }

    pub(crate) fn of_cluster(binary: &Path, cluster: &'a Cluster) -> Ctl<'a> {
        let mut ctl = Ctl::of_binary(binary, &cluster.endpoints().join(","));
        ctl.command.envs(cluster.timings_env());
        ctl.cluster = Some(cluster);
        ctl
    }

    pub fn args(mut self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Ctl<'a> {
        self.command.args(args);
        self
    }

    /// Adds the words of `line`, which is split at each space.
    pub fn line(self, line: &str) -> Ctl<'a> {
        self.args(line.split(' '))
    }

    /// Sets `--timeout`, such as `30s`.
    pub fn timeout(self, span: &str) -> Ctl<'a> {
        self.args(["--timeout", span])
    }

    /// Sets the standard input.
    pub fn input(mut self, input: &'a str) -> Ctl<'a> {
        self.input = Some(input);
        self
    }

    /// Sets the working directory.
    pub fn dir(mut self, dir: &Path) -> Ctl<'a> {
        self.command.current_dir(dir);
        self
    }

    /// Returns the command without its input, for a caller that runs it in the background.
    pub fn into_command(self) -> Command {
        self.command
    }

    pub fn output(mut self) -> Output {
        self.run()
    }

    /// Returns the exit code, the standard output and the standard error.
    pub fn texts(self) -> (i32, String, String) {
        let Output { status, stdout, stderr } = self.output();
        (status.code().expect("no signal ends ctl"), text(stdout), text(stderr))
    }

    #[track_caller]
    pub fn must_exit(mut self, code: i32) -> Output {
        let output = self.run();
        assert_eq!(
            output.status.code(),
            Some(code),
            "{:?}: {output:?}\n{}",
            self.command,
            self.cluster.map(Cluster::logs).unwrap_or_default()
        );
        output
    }

    /// Returns the standard output.
    #[track_caller]
    pub fn must_succeed(self) -> String {
        text(self.must_exit(0).stdout)
    }

    fn run(&mut self) -> Output {
        let Some(input) = self.input else {
            return self.command.output().expect("the binary runs");
        };
        let piped = self
            .command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = piped.spawn().expect("the binary runs");
        // A command that ends early leaves the rest unread.
        drop(child.stdin.take().expect("it is piped").write_all(input.as_bytes()));
        child.wait_with_output().expect("read the output")
    }
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).expect("ctl prints text")
}
