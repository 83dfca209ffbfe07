//! The machine's hardware, load and operating system, under the names that TiKV reports. Sizes are in bytes, and shares range
//! from 0 to 1.

use std::fmt::Display;

use proto::diagnosticspb::{ServerInfoItem, ServerInfoPair, ServerInfoType};
use sysinfo::{Disks, Error, MINIMUM_CPU_UPDATE_INTERVAL, Networks, System};

/// The kernel settings that affect a database. Others are left out, because some hold secrets.
const SYSCTLS: [&str; 7] = [
    "fs.file-max",
    "net.core.somaxconn",
    "net.ipv4.tcp_syncookies",
    "vm.dirty_ratio",
    "vm.max_map_count",
    "vm.overcommit_memory",
    "vm.swappiness",
];

/// Blocks while it measures the load.
pub fn describe(kind: ServerInfoType) -> Result<Vec<ServerInfoItem>, Error> {
    match kind {
        ServerInfoType::HardwareInfo => hardware(),
        ServerInfoType::LoadInfo => load(),
        ServerInfoType::SystemInfo => Ok(operating_system()),
        ServerInfoType::All => Ok([hardware()?, load()?, operating_system()].concat()),
    }
}

fn hardware() -> Result<Vec<ServerInfoItem>, Error> {
    let mut system = System::new()?;
    system.refresh_cpu_all();
    system.refresh_memory();
    let megahertz = system.cpus().first().map_or(0, |cpu| cpu.frequency());
    let cpu = [
        pair("cpu-arch", System::cpu_arch()),
        pair("cpu-logical-cores", system.cpus().len()),
        pair("cpu-physical-cores", System::physical_core_count().unwrap_or_default()),
        pair("cpu-frequency", format!("{megahertz}MHz")),
    ];
    let mut items = vec![
        item("cpu", "cpu", cpu),
        item("memory", "memory", [pair("capacity", system.total_memory())]),
    ];
    for disk in &Disks::new_with_refreshed_list()? {
        let mount = [
            pair("fstype", disk.file_system().display()),
            pair("path", disk.mount_point().display()),
        ];
        let space = usage(disk.total_space(), disk.available_space());
        items.push(item("disk", disk.name().display(), mount.into_iter().chain(space)));
    }
    for (name, network) in &Networks::new_with_refreshed_list()? {
        items.push(item(
            "net",
            name.display(),
            [pair("mac", network.mac_address()), pair("mtu", network.mtu())],
        ));
    }
    Ok(items)
}

fn load() -> Result<Vec<ServerInfoItem>, Error> {
    let (mut system, mut networks) = (System::new()?, Networks::new_with_refreshed_list()?);
    system.refresh_cpu_usage();
    #[allow(clippy::disallowed_methods)] // CPU usage is the difference between two samples
    std::thread::sleep(MINIMUM_CPU_UPDATE_INTERVAL);
    system.refresh_cpu_usage();
    system.refresh_memory();
    networks.refresh(true);
    let load = System::load_average()?;
    let idle = 1.0 - system.global_cpu_usage() / 100.0;
    let mut items = vec![
        item(
            "cpu",
            "cpu",
            [
                pair("load1", load.one),
                pair("load5", load.five),
                pair("load15", load.fifteen),
            ],
        ),
        item("cpu", "usage", [pair("idle", format!("{idle:.2}"))]),
        item("memory", "virtual", usage(system.total_memory(), system.available_memory())),
        item("memory", "swap", usage(system.total_swap(), system.free_swap())),
    ];
    let rate = |key, bytes: u64| pair(key, (bytes as f64 / MINIMUM_CPU_UPDATE_INTERVAL.as_secs_f64()).round());
    for (name, network) in &networks {
        items.push(item(
            "net",
            name.display(),
            [
                rate("rx-bytes/s", network.received()),
                rate("tx-bytes/s", network.transmitted()),
            ],
        ));
    }
    Ok(items)
}

fn operating_system() -> Vec<ServerInfoItem> {
    let sysctl = |key: &str| Some(pair(key, platform::system::sysctl(key)?));
    let huge_pages = platform::system::transparent_huge_pages().map(|setting| pair("transparent_hugepage_enabled", setting));
    let version = pair("version", System::kernel_long_version().unwrap_or_default());
    vec![
        item("system", "sysctl", SYSCTLS.into_iter().filter_map(sysctl)),
        item("system", "kernel", huge_pages.into_iter().chain([version])),
    ]
}

fn usage(total: u64, free: u64) -> [ServerInfoPair; 5] {
    let used = total.saturating_sub(free);
    let share = |part: u64| format!("{:.2}", part as f64 / total.max(1) as f64);
    [
        pair("total", total),
        pair("used", used),
        pair("free", free),
        pair("used-percent", share(used)),
        pair("free-percent", share(free)),
    ]
}

fn item(kind: &str, name: impl Display, pairs: impl IntoIterator<Item = ServerInfoPair>) -> ServerInfoItem {
    ServerInfoItem {
        tp: kind.to_owned(),
        name: name.to_string(),
        pairs: pairs.into_iter().collect(),
    }
}

fn pair(key: &str, value: impl Display) -> ServerInfoPair {
    ServerInfoPair {
        key: key.to_owned(),
        value: value.to_string(),
    }
}
