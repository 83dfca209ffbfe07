//! Compiles `src/shim.c` against the system's DPDK, if the feature `libdpdk` is on.

fn main() {
    println!("cargo::rerun-if-changed=src/shim.c");
    #[cfg(feature = "libdpdk")]
    if let Err(error) = build() {
        println!("cargo::error=DPDK 22.11 or later was not found; on Debian or Ubuntu, install libdpdk-dev and pkgconf");
        eprintln!("{error}");
    }
}

#[cfg(feature = "libdpdk")]
fn build() -> Result<(), pkg_config::Error> {
    let mut probe = pkg_config::Config::new();
    let dpdk = probe.atleast_version("22.11").cargo_metadata(false).probe("libdpdk")?;
    let mut shim = cc::Build::new();
    shim.file("src/shim.c").includes(&dpdk.include_paths);
    // DPDK's headers require these flags of its pkg-config file, which the `pkg_config` crate does not return.
    shim.flag("-include").flag("rte_config.h");
    if std::env::var("CARGO_CFG_TARGET_ARCH").is_ok_and(|arch| arch == "x86_64") {
        shim.flag("-march=corei7");
    }
    shim.compile("ferrite_dpdk_shim");
    for path in &dpdk.link_paths {
        println!("cargo::rustc-link-search=native={}", path.display());
    }
    // DPDK loads its drivers at run time.
    for library in ["rte_ethdev", "rte_mbuf", "rte_mempool", "rte_timer", "rte_eal"] {
        println!("cargo::rustc-link-lib={library}");
    }
    Ok(())
}
