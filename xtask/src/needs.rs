//! The system packages that each task requires. [`crate::system`] installs them.

use crate::workspace::CLUSTER_TESTS;

/// A program name or an absolute path, and the Debian package that provides it.
pub type Need = (&'static str, &'static str);

/// A program, the flag that prints its version, and the oldest version that works. `.ci/toolchains` installs those that Debian lacks.
pub const MINIMUM_VERSIONS: &[(&str, &str, &str)] = &[
    ("cmake", "--version", "4.4"),
    ("g++", "-dumpversion", "16"),
    // It downloads the version that a module requires.
    ("go", "version", "1.21"),
    ("javac", "--version", "25"),
    ("mvn", "--version", "3.10"),
    ("nasm", "-v", "2.14"),
    ("node", "--version", "26"),
    ("python3", "--version", "3.15"),
];

/// Debian ships Python without this module, so the interpreter's presence is not enough.
pub const VENV: Need = ("python3 -m venv", "python3-venv");
pub const ETCD: Need = ("etcd", "etcd-server");
pub const ROCKSDB: Need = ("ldb", "rocksdb-tools");
/// Builds the feature `rocksdb`. The path of libclang has a version, and its package has no other file.
pub const ROCKSDB_FEATURE: &[Need] = &[CXX, ("/usr/share/doc/libclang-dev/copyright", "libclang-dev")];
pub const HEIF: Need = ("heif-enc", "libheif-examples");
/// Newer distributions ship libheif's codecs separately. On older ones, this apt pattern matches nothing.
pub const HEIF_PLUGINS: &str = "?name(^libheif-plugin-libde265$)|?name(^libheif-plugin-x265$)";
pub const CXX: Need = ("c++", "g++");
/// Builds the thumbnail service's codecs.
pub const CODECS: &[Need] = &[CXX, ("cmake", "cmake"), ("nasm", "nasm"), ("perl", "perl")];
pub const NETWORK: &[Need] = &[("ip", "iproute2"), ("nft", "nftables"), ("unshare", "util-linux")];
pub const LIBDPDK: Need = ("/usr/include/dpdk/rte_ethdev.h", "libdpdk-dev");
/// Builds the cache proxy's feature `dpdk`, and prepares a veth for it.
pub const DPDK: &[Need] = &[LIBDPDK, ("pkg-config", "pkgconf"), ("ethtool", "ethtool")];
pub const NPM: &[Need] = &[("node", "nodejs"), ("npm", "npm")];
pub const GO: Need = ("go", "golang-go");
pub const HAPROXY: Need = ("/usr/sbin/haproxy", "haproxy");
pub const BROWSER: &[Need] = &[("chromium", "chromium")];
pub const DISKS: &[Need] = &[("mkfs.ext4", "e2fsprogs"), ("mount", "mount")];
pub const LINTIAN: Need = ("lintian", "lintian");
pub const UNZIP: Need = ("unzip", "unzip");
/// Makes a copy of this system, and lets the Debian package install there without a network.
pub const SYSTEM_COPY: &[Need] = &[
    ("unshare", "util-linux"),
    ("mount", "mount"),
    ("systemctl", "systemd"),
    ("/usr/sbin/update-ca-certificates", "ca-certificates"),
];

pub const GIT: Need = ("git", "git");
const ETCDCTL: Need = ("etcdctl", "etcd-client");
const FINCORE: Need = ("fincore", "util-linux-extra");
const STRACE: Need = ("strace", "strace");
const KILL: Need = ("kill", "procps");
const CURL: Need = ("curl", "curl");
const JQ: Need = ("jq", "jq");
const OPENSSL: Need = ("openssl", "openssl");
const CCACHE: Need = ("ccache", "ccache");
const PYTHON: Need = ("python3", "python3");
const REDIS: Need = ("redis-server", "redis-server");
const CACHE_SERVERS: &[Need] = &[
    REDIS,
    ("redis-cli", "redis-tools"),
    ("memcached", "memcached"),
    ("nutcracker", "nutcracker"),
];
const CACHE_PROXY_TESTS: &[Need] = &[
    ("memccapable", "libmemcached-tools"),
    ("/usr/lib/redis/modules/redisearch.so", "redis-redisearch"),
    // The tests run the system's interpreter, even if PATH has another.
    ("/usr/bin/pip3", "python3-pip"),
];
const IMAGE_TOOLS: &[Need] = &[
    ("vips", "libvips-tools"),
    ("tiffcp", "libtiff-tools"),
    ("avifenc", "libavif-bin"),
    ("cjxl", "libjxl-tools"),
    ("jxl_from_tree", "libjxl-devtools"),
    HEIF,
    ("/usr/share/fonts/truetype/dejavu/DejaVuSans.ttf", "fonts-dejavu-core"),
];
/// Build tools that `test --clients` runs against the build cache. `clients-install.sh` installs the rest.
pub const BUILD_TOOLS: &[Need] = &[
    CCACHE,
    CURL,
    PYTHON,
    ("gradle", "gradle"),
    ("bazel", "bazel-bootstrap"),
    ("mvn", "maven"),
    ("npm", "npm"),
    GIT,
];

/// What compiling a workspace package requires, besides a C compiler and make.
pub fn of_build(package: &str) -> &'static [Need] {
    if package == "ferrite-thumbnails" { CODECS } else { &[] }
}

/// What the tests of a workspace package fail without.
pub fn of_tests(package: &str) -> Vec<Need> {
    match package {
        CLUSTER_TESTS => vec![OPENSSL, KILL],
        "ferrite-build-cache" => vec![CURL, PYTHON, KILL],
        "ferrite-cache-proxy" => [CACHE_SERVERS, CACHE_PROXY_TESTS, &[KILL]].concat(),
        "xtask" => vec![GIT],
        _ => Vec::new(),
    }
}

/// What some tests of a workspace package require. Without it, they report that they were skipped.
pub fn of_optional_tests(package: &str) -> Vec<Need> {
    match package {
        "ferrite-engine" => DISKS.to_vec(),
        "ferrite-rocksdb-table" => vec![ROCKSDB],
        CLUSTER_TESTS => [DISKS, NETWORK, &[ETCD, ROCKSDB, ETCDCTL]].concat(),
        "ferrite-build-cache" => vec![CCACHE],
        "ferrite-redis-model" => vec![REDIS],
        "ferrite-thumbnails" => IMAGE_TOOLS.to_vec(),
        _ => Vec::new(),
    }
}

/// What the commands in the README and the manual require.
pub fn of_docs() -> Vec<Need> {
    [
        CODECS,
        NETWORK,
        CACHE_SERVERS,
        &[CCACHE, CURL, ETCDCTL, JQ, KILL, OPENSSL, PYTHON],
    ]
    .concat()
}

/// What a benchmark and the systems that it compares with require.
pub fn of_bench(name: &str) -> Vec<Need> {
    match name {
        "build-cache" => vec![
            ("nginx", "libnginx-mod-http-dav-ext"),
            ("wrk", "wrk"),
            ("zstd", "zstd"),
            ("ip", "iproute2"),
            CURL,
            PYTHON,
        ],
        "interfaces" => vec![ETCD, ETCDCTL, ("/usr/bin/pg_ctlcluster", "postgresql")],
        "ycsb" => vec![FINCORE, STRACE],
        "sql" => vec![("sysbench", "sysbench"), ("mariadb", "mariadb-client-core"), FINCORE],
        "cost" => vec![("valgrind", "valgrind"), STRACE],
        "sustained" => vec![("db_bench", "rocksdb-tools"), FINCORE],
        "disk" | "disk-latency" => [DISKS, &[FINCORE]].concat(),
        "backup" => vec![("zstd", "zstd")],
        "cache-proxy" => CACHE_SERVERS.to_vec(),
        "cache-proxy-dpdk" => [CACHE_SERVERS, &[("perf", "linux-perf")]].concat(),
        "thumbnails" => [
            CODECS,
            &[("vipsthumbnail", "libvips-tools"), ("npm", "npm"), ("pip3", "python3-pip")],
        ]
        .concat(),
        _ => Vec::new(),
    }
}
