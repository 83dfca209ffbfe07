//! The architectures of the packages, and how to compile for one and run its programs on another.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::needs::Need;
use crate::workspace::{self, Profile};
use crate::{rustc, system};

/// Arm kernels have pages of 4, 16 or 64 KiB. A program that works with the largest works with all.
const ARM_PAGE_BYTES_MAX: u32 = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Target {
    #[value(name = "x86_64-unknown-linux-gnu")]
    X86,
    #[value(name = "aarch64-unknown-linux-gnu")]
    Arm,
}

/// Selects one of cargo's output directories.
#[derive(Clone, Copy)]
pub struct Build {
    pub profile: Profile,
    pub target: Target,
}

impl Target {
    pub const HOST: Target = if cfg!(target_arch = "aarch64") {
        Target::Arm
    } else {
        Target::X86
    };

    pub fn is_host(self) -> bool {
        self == Target::HOST
    }

    pub fn arch(self) -> &'static str {
        self.choose("x86_64", "aarch64")
    }

    pub fn debian_arch(self) -> &'static str {
        self.choose("amd64", "arm64")
    }

    pub fn npm_arch(self) -> &'static str {
        self.choose("x64", "arm64")
    }

    pub fn conda_platform(self) -> &'static str {
        self.choose("linux-64", "linux-aarch64")
    }

    pub fn triple(self) -> String {
        format!("{}-unknown-linux-gnu", self.arch())
    }

    /// Returns its part of cargo's target directory.
    pub fn dir(self) -> PathBuf {
        let mut dir = workspace::target();
        dir.extend((!self.is_host()).then(|| self.triple()));
        dir
    }

    /// Returns the system packages for [`Target::tool`] and [`Target::runnable`].
    pub fn needs(self) -> &'static [Need] {
        match self {
            Target::HOST => &[],
            // Unlike the C compiler's package, these depend on the C library.
            _ => self.choose(
                &[("x86_64-linux-gnu-g++", "g++-x86-64-linux-gnu"), ("qemu-x86_64", "qemu-user")],
                &[
                    ("aarch64-linux-gnu-g++", "g++-aarch64-linux-gnu"),
                    ("qemu-aarch64", "qemu-user"),
                ],
            ),
        }
    }

    /// Returns the program that does the job of `cc` or `strip` for this architecture.
    pub fn tool(self, name: &str) -> String {
        match name {
            _ if self.is_host() => name.to_owned(),
            "cc" => self.tool("gcc"),
            _ => format!("{}-linux-gnu-{name}", self.arch()),
        }
    }

    /// Returns `program`, or a script beside it that runs it under QEMU if it is for another architecture.
    pub fn runnable(self, program: &Path) -> Result<PathBuf> {
        if self.is_host() {
            return Ok(program.to_owned());
        }
        let (arch, script) = (self.arch(), program.with_added_extension("qemu"));
        let pages = self.choose(String::new(), format!("QEMU_PAGESIZE={ARM_PAGE_BYTES_MAX} "));
        let text = format!("#!/bin/sh\n{pages}exec qemu-{arch} -L /usr/{arch}-linux-gnu \"${{0%.qemu}}\" \"$@\"\n");
        fs::write(&script, text).with_context(|| format!("write {}", script.display()))?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
        Ok(script)
    }

    /// Makes `cargo` compile for this architecture, and installs what that requires.
    pub fn configure(self, cargo: &mut Command) -> Result<()> {
        if !self.is_host() {
            system::ensure_with(self.needs())?;
            let triple = self.triple();
            let linker = format!("CARGO_TARGET_{}_LINKER", triple.to_uppercase().replace('-', "_"));
            rustc::set_target(cargo.env(linker, self.tool("cc")), &triple, &[])?;
        }
        Ok(())
    }

    fn choose<T>(self, x86: T, arm: T) -> T {
        match self {
            Target::X86 => x86,
            Target::Arm => arm,
        }
    }
}

impl From<Profile> for Build {
    fn from(profile: Profile) -> Build {
        let target = Target::HOST;
        Build { profile, target }
    }
}

impl Build {
    /// Returns the path of a file that cargo has built.
    pub fn file(self, name: &str) -> PathBuf {
        self.target.dir().join(self.profile.dir_name()).join(name)
    }

    /// Returns the command that builds `packages`.
    pub fn cargo(self, packages: &[&str]) -> Result<Command> {
        if self.target.is_host() {
            return Ok(workspace::build(self.profile, packages));
        }
        // There is no workspace build to share, so `ferrite-features` would only add the services' dependencies.
        let mut cargo = workspace::cargo(&["build", "--locked"]);
        cargo.args((self.profile == Profile::Release).then_some("--release"));
        cargo.args(packages.iter().map(|name| format!("--package={name}")));
        self.target.configure(&mut cargo)?;
        Ok(cargo)
    }
}
