//! Tests the commands that call a store directly, when it falls silent without closing its connections.

use test_cluster::{Cluster, Part};
use testkit::Process;

use crate::process::TIMEOUT;

#[test]
fn commands_fail_instead_of_waiting_forever() {
    let cluster = Cluster::start(&[Part::Pd, Part::Store], &[]);
    cluster.must_run("put --txn key value");
    cluster.nodes[1].pause();

    let dir = tempfile::tempdir().expect("a temporary directory");
    let running = ["data compact", "debug locks", "debug mvcc key"].map(|line| {
        let mut command = cluster.new_ctl().line(line).into_command();
        (line, Process::start(line, &mut command, dir.path()).expect("ctl starts"))
    });
    for (line, mut process) in running {
        let status = process.wait(2 * TIMEOUT).expect("the command ends");
        let output = std::fs::read_to_string(Process::log_path(line, dir.path())).expect("read the output");
        assert_eq!(status.code(), Some(2), "{line}: {output}");
        assert!(output.contains("no response from the store at 127."), "{line}: {output}");
    }
}
