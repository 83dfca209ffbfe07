//! A server process with a disk that can fill up.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use testkit::Process;

const TIMEOUT: Duration = Duration::from_secs(60);
const DISK_BYTES: u64 = 24 << 20;

/// The address for clients, and another for a service that takes purges apart.
pub type Addrs = [String; 2];

pub struct Server {
    pub addrs: Addrs,
    program: &'static str,
    dir: PathBuf,
    has_small_disk: bool,
    process: Option<Process>,
}

impl Server {
    pub fn new(program: &'static str, dir: PathBuf, has_small_disk: bool, config: impl Fn(&Addrs, &Path) -> String) -> Server {
        let addrs = [(); 2].map(|()| format!("127.0.0.1:{}", testkit::free_port()));
        fs::create_dir_all(dir.join("disk")).expect("creates");
        fs::write(dir.join("config.toml"), config(&addrs, &dir.join("disk/data"))).expect("writes");
        if has_small_disk {
            let mut mount = Command::new("mount");
            mount
                .args(["-t", "tmpfs", "-o", &format!("size={DISK_BYTES}"), "none"])
                .arg(dir.join("disk"));
            assert!(mount.status().expect("runs").success(), "mount a tmpfs");
        }
        let mut server = Server {
            addrs,
            program,
            dir,
            has_small_disk,
            process: None,
        };
        server.start();
        server
    }

    /// Starts the server. If it cannot start on a full disk, it gets space first.
    pub fn start(&mut self) {
        let mut command = Command::new(self.program);
        command.args(["serve", "--config"]).arg(self.dir.join("config.toml"));
        let process = self
            .process
            .insert(Process::start("server", &mut command, &self.dir).expect("starts"));
        let answers = || {
            process
                .check_alive()
                .map(|()| super::http::call(&self.addrs[0], "GET", "/health", b""))
        };
        if let Err(error) = testkit::wait_until("the server answers", TIMEOUT, answers) {
            assert!(self.is_full(), "{error:#}");
            println!("  no start on a full disk: {error:#}");
            self.free_disk();
            self.start();
        }
    }

    pub fn stop(&mut self, is_graceful: bool) {
        let mut process = self.process.take().expect("runs");
        process.check_alive().expect("has not crashed");
        if is_graceful {
            process
                .signal(Signal::TERM)
                .and_then(|()| process.wait(TIMEOUT))
                .expect("stops");
        }
    }

    /// Returns false if the disk cannot be filled, or is full already.
    pub fn fill_disk(&mut self) -> bool {
        if !self.has_small_disk || self.is_full() {
            return false;
        }
        let mut filler = File::create(self.filler()).expect("creates");
        io::copy(&mut io::repeat(1).take(2 * DISK_BYTES), &mut filler).expect_err("the disk is smaller");
        true
    }

    pub fn is_full(&self) -> bool {
        self.filler().exists()
    }

    pub fn free_disk(&mut self) {
        let _was_not_full = fs::remove_file(self.filler());
    }

    pub fn empty_disk(&mut self) {
        self.free_disk();
        fs::remove_dir_all(self.dir.join("disk/data")).expect("removes");
    }

    fn filler(&self) -> PathBuf {
        self.dir.join("disk/filler")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process = None;
        if std::thread::panicking() {
            println!("{}", testkit::process::log_tail(&Process::log_path("server", &self.dir)));
        }
        if self.has_small_disk {
            let _best_effort = Command::new("umount").arg(self.dir.join("disk")).status();
        }
    }
}
