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

/// Returns the type of a field of the message `name`, if that is a message too.
fn field_type(files: &FileDescriptorSet, name: &str, number: u32) -> Option<String> {
    let (package, name) = name[1..].rsplit_once('.')?;
    let in_package = files.file.iter().filter(|file| file.package() == package);
    let message = in_package
        .flat_map(|file| &file.message_type)
        .find(|message| message.name() == name)?;
    let field = message.field.iter().find(|field| field.number() == number as i32)?;
    field.type_name.clone()
}

/// An entry port reads and writes these fields by their numbers.
#[test]
fn the_relay_rules_name_the_fields_of_their_messages() {
    let files = FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap();
    for (path, definition) in definitions() {
        let (request, response) = match relay(&path).unwrap() {
            Relay::Context { error_field } => ((1, ".kvrpcpb.Context"), (error_field, ".errorpb.Error")),
            Relay::Replicas { meta_field, error_field } => {
                ((meta_field, ".import_sstpb.SSTMeta"), (error_field, ".import_sstpb.Error"))
            }
            _ => continue,
        };
        for (message, (number, expected)) in [(definition.input_type(), request), (definition.output_type(), response)] {
            let found = field_type(&files, message, number);
            assert_eq!(found.as_deref(), Some(expected), "give {path} another `.relay()`");
        }
    }
    for (path, rpc) in rows() {
        assert_eq!(relay(&path) == Some(Relay::Never), rpc.role == Role::Peer, "{path}");
    }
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
