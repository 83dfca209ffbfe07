//! The table has exactly the RPCs of the .proto files, and its rows agree with their definitions.

use std::collections::BTreeMap;

use prost::Message;
use prost_types::{FileDescriptorSet, MethodDescriptorProto};

use super::*;
use crate::access::is_rpc_path;

/// Returns the definitions by path.
fn definitions() -> BTreeMap<String, MethodDescriptorProto> {
    let mut methods = BTreeMap::new();
    for file in FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap().file {
        for service in &file.service {
            for method in &service.method {
                methods.insert(
                    format!("/{}.{}/{}", file.package(), service.name(), method.name()),
                    method.clone(),
                );
            }
        }
    }
    assert!(methods.len() > 150);
    methods
}

#[test]
fn every_rpc_has_one_row() {
    let mut missing = definitions();
    // The crate `tonic-health` defines these.
    missing.extend(["Check", "Watch"].map(|method| (format!("/grpc.health.v1.Health/{method}"), Default::default())));
    for (path, _) in rows() {
        assert!(missing.remove(&path).is_some(), "{path} has two rows, or does not exist");
        assert!(is_rpc_path(&path) && find(&path).is_some(), "{path}");
    }
    assert!(missing.is_empty(), "add a row to net/src/rpcs for {:?}", missing.keys());
}

/// A description of another message type could show a key as a string.
#[test]
fn the_audit_log_decodes_the_messages_of_the_rpc() {
    const EMPTY_MESSAGE: [u8; 5] = [0; 5];
    let definitions = definitions();
    for (path, rpc) in rows() {
        let (Audit::Rare(request, response) | Audit::Routine(request, response)) = rpc.audit else {
            continue;
        };
        let definition = &definitions[&path];
        for (describe, defined) in [(request, definition.input_type()), (response, definition.output_type())] {
            let Some(text) = describe(&EMPTY_MESSAGE) else { continue };
            let (decoded, defined) = (text.split(' ').next().unwrap(), defined.rsplit('.').next().unwrap());
            assert!(
                decoded.eq_ignore_ascii_case(defined),
                "{path} has a {defined}, not a {decoded}"
            );
        }
    }
}
