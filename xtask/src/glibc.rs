//! Links the packaged binaries for glibc 2.28, and finds out which glibc a binary requires.
//!
//! Only the link step differs from a normal build. It uses the libraries of conda-forge's sysroot, so every symbol gets a version
//! that exists in 2.28. `packaging/link_flags.rs` passes the flags on.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::target::Target;
use crate::{stage, system, tools, workspace};

/// The oldest glibc that the packages support is 2.`MINOR`.
pub const MINOR: u32 = 28;
/// The variable that names the file of [`link_flags`] for cargo.
pub const LINK_FLAGS: &str = "FERRITE_LINK_FLAGS";

/// The libgcc of the distributions with that glibc has at least this symbol version.
const LIBGCC_MAJOR: u32 = 7;
/// Prefixes of the libraries that every system has.
const LIBRARIES: [&str; 8] = [
    "ld-linux-",
    "libc.so.",
    "libdl.so.",
    "libgcc_s.so.",
    "libm.so.",
    "libpthread.so.",
    "librt.so.",
    "libutil.so.",
];
/// Prefixes of the symbols that Python and Node provide to their extensions.
const INTERPRETER_SYMBOLS: [&str; 4] = ["Py", "_Py", "napi_", "node_api_"];

/// Installs the sysroot, and returns a file with the arguments that make `cc` link against it.
pub fn link_flags(target: Target) -> Result<PathBuf> {
    let (arch, platform) = (target.arch(), target.conda_platform());
    let prefix = tools::conda_prefix(&format!("sysroot-{arch}"), &format!("sysroot_{platform}=2.{MINOR}"))?;
    let sysroot = prefix.join(format!("{arch}-conda-linux-gnu/sysroot")).display().to_string();
    let (source, dir) = (workspace::root().join("packaging/glibc_compat.c"), target.dir().join("glibc"));
    let (object, file) = (dir.join("compat.o"), dir.join("link-flags"));
    // Debian's compiler searches the host's directories before the sysroot. The host's libgcc refers to the host's glibc.
    let flags = format!(
        "'--sysroot={sysroot}' '-B{sysroot}/usr/lib64' '-L{sysroot}/usr/lib64' '-L{sysroot}/lib64' \
         -Wl,--allow-shlib-undefined '{}'\n",
        object.display()
    );
    // Rewriting an unchanged file would make cargo link again.
    tools::fill_once(&dir, &(fs::read_to_string(&source)? + &flags), |dir| {
        fs::create_dir_all(dir)?;
        let mut compile = Command::new(target.tool("cc"));
        compile.arg(format!("--sysroot={sysroot}")).args(["-O2", "-fPIC", "-c"]);
        stage::must(compile.arg(&source).arg("-o").arg(&object))?;
        Ok(fs::write(&file, &flags)?)
    })?;
    Ok(file)
}

/// Fails unless `binary` runs on the oldest supported glibc.
pub fn check(binary: &Path) -> Result<()> {
    let (minor, path) = (required_minor(binary)?, binary.display());
    ensure!(minor == MINOR, "{path} requires glibc 2.{minor}, expected at most 2.{MINOR}");
    Ok(())
}

/// Returns the minor version of the oldest supported glibc on which `binary` runs. Fails if it requires more than a glibc.
pub fn required_minor(binary: &Path) -> Result<u32> {
    let mut readelf = Command::new("readelf");
    readelf.args(["--wide", "--dynamic", "--dyn-syms", "--version-info"]);
    let listing = stage::output(readelf.arg(binary).env("LC_ALL", "C"))?;
    minor_in(&listing).with_context(|| format!("{} is not portable", binary.display()))
}

fn minor_in(listing: &str) -> Result<u32> {
    let starts_with_any = |name: &str, prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    let mut minor: Option<u32> = None;
    for line in listing.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, "(NEEDED)", .., library] => {
                let library = library.trim_matches(['[', ']']);
                ensure!(starts_with_any(library, &LIBRARIES), "it requires {library}");
            }
            // A shared library links even if the sysroot lacks a symbol, which then has no version.
            [.., "GLOBAL", _, "UND", symbol] if !symbol.contains('@') => {
                ensure!(starts_with_any(symbol, &INTERPRETER_SYMBOLS), "no library defines {symbol}");
            }
            [_, "Name:", version, ..] => match system::version_in(version)[..] {
                [2, found, ..] if version.starts_with("GLIBC_2.") => minor = minor.max(Some(found)),
                [major, ..] if version.starts_with("GCC_") && major <= LIBGCC_MAJOR => {}
                _ => bail!("it requires the symbol version {version}"),
            },
            _ => {}
        }
    }
    Ok(minor.context("readelf lists no version of glibc")?.max(MINOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORTABLE: &str = "
 0x0000000000000001 (NEEDED)             Shared library: [libc.so.6]
     1: 0000000000000000     0 FUNC    GLOBAL DEFAULT  UND __libc_start_main@GLIBC_2.2.5 (2)
     2: 0000000000000000     0 NOTYPE  WEAK   DEFAULT  UND gettid
     3: 0000000000000000     0 NOTYPE  GLOBAL DEFAULT  UND PyLong_FromLong
  0x0060:   Name: GCC_4.2.0  Flags: none  Version: 3
  0x0090:   Name: GLIBC_2.9  Flags: none  Version: 6
";

    #[test]
    fn the_newest_symbol_version_decides() {
        assert_eq!(minor_in(PORTABLE).unwrap(), MINOR);
        let newer = format!("  0x00a0:   Name: GLIBC_2.34  Flags: none  Version: 2{PORTABLE}");
        assert_eq!(minor_in(&newer).unwrap(), 34);
        assert!(minor_in("").is_err());
    }

    #[test]
    fn other_requirements_are_rejected() {
        for line in [
            " 0x0000000000000001 (NEEDED)             Shared library: [libstdc++.so.6]",
            "     4: 0000000000000000     0 NOTYPE  GLOBAL DEFAULT  UND __isoc23_sscanf",
            "  0x00a0:   Name: GLIBC_ABI_DT_RELR  Flags: none  Version: 2",
            "  0x00a0:   Name: GCC_12.0.0  Flags: none  Version: 2",
        ] {
            assert!(minor_in(&format!("{PORTABLE}{line}")).is_err(), "{line}");
        }
    }
}
