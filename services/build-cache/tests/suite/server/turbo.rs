//! A Turborepo artifact and its signature are one blob, of which clients see only the artifact.

use crate::common::{fresh, noise};

#[test]
fn artifact_and_signature_are_one_blob() {
    let (_dir, server) = fresh("");
    let (path, artifact) = ("/v8/artifacts/01?slug=t", noise(2, 300_000));
    let compressed = zstd::bulk::compress(&artifact, 1).expect("compresses");
    for (coding, body) in [("identity", &artifact), ("zstd", &compressed)] {
        let headers = [("x-artifact-tag", coding), ("content-encoding", coding)];
        assert_eq!(server.call("PUT", path, &headers, body).0, 202);
        assert_eq!(server.stats()["store"]["blobs"], 1);
        let (_, fields, whole) = server.call("GET", path, &[("accept-encoding", "zstd")], b"");
        assert!(fields["x-artifact-tag"] == coding && whole == artifact, "{coding}");
        let (_, fields, part) = server.call("GET", path, &[("range", "bytes=5-9")], b"");
        assert_eq!((&*fields["content-range"], &part[..]), ("bytes 5-9/300000", &artifact[5..10]));
    }
}
