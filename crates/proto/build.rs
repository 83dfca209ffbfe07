//! Compiles `proto/` to Rust without `protoc`: protox parses it, prost generates messages, and `src/rpc`'s macros generate
//! services.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use prost::Message;
use prost_build::{Config, Method, Service, ServiceGenerator};
use prost_types::field_descriptor_proto::Label;

/// Types whose fields are boxed to keep common messages cheap to move. Errors take over a thousand bytes inline, and execution
/// details are usually absent. Every layer that awaits a request holds a copy of it, context included. Few Raft messages carry
/// a branch, or merge, session or snapshot data.
const BOXED: [&str; 11] = [
    ".ferrite_raft.Branch",
    ".ferrite_raft.MergeMessage",
    ".ferrite_raft.SessionBeat",
    ".ferrite_raft.SnapshotMeta",
    ".kvrpcpb.Context",
    ".errorpb.Error",
    ".kvrpcpb.KeyError",
    ".kvrpcpb.LockInfo",
    ".kvrpcpb.ReadSet",
    ".kvrpcpb.ExecDetails",
    ".kvrpcpb.ExecDetailsV2",
];

/// Packages that Ferrite only calls. Omitting their servers saves compile time.
const NOT_SERVED: [&str; 2] = ["routerpb", "tsopb"];

/// Responses that are sent in pages. `src/rpc/paged.rs` names their lists.
const PAGED: [&str; 7] = [
    ".ferrite_pd.HotAnswer",
    ".ferrite_pd.KeyspacesAnswer",
    ".ferrite_pd.OperatorsAnswer",
    ".ferrite_pd.SchedulingAnswer",
    ".ferrite_tenant.DescribeResponse",
    ".ferrite_tenant.SyncResponse",
    ".pdpb.GetAllKeyspacesGCStatesResponse",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut files = fs::read_dir("proto")?
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<Vec<PathBuf>, std::io::Error>>()?;
    files.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
    files.sort();

    let descriptors = protox::compile(files, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    // Strip the comments. Only tests read the descriptors.
    let mut bare = descriptors.clone();
    bare.file.iter_mut().for_each(|file| file.source_code_info = None);
    fs::write(out.join("descriptors.bin"), bare.encode_to_vec())?;

    let mut config = Config::new();
    config.bytes(["."]).btree_map(["."]);
    for field in fields_of_types(&bare, &BOXED) {
        config.boxed(field);
    }
    config.service_generator(Box::new(Services));
    config.compile_fds(descriptors)?;
    write_modules(&bare, &out.join("modules.rs"))
}

/// Generates the modules `x_server` and `x_client` for each service, as invocations of `src/rpc`'s macros.
struct Services;

impl ServiceGenerator for Services {
    fn generate(&mut self, service: Service, code: &mut String) {
        if !NOT_SERVED.contains(&service.package.as_str()) {
            write_server(&service, code);
        }
        write_client(&service, code);
    }
}

fn write_server(service: &Service, code: &mut String) {
    let name = &service.name;
    *code += &format!("pub mod {}_server {{\ncrate::rpc::server::service! {{\n", snake_case(name));
    service.comments.append_with_indent(0, code);
    *code += &format!("\"{}.{}\" as {name}, {name}Server {{\n", service.package, service.proto_name);
    for method in &service.methods {
        let (request, response) = (&method.input_type, &method.output_type);
        let received = if method.client_streaming {
            format!("tonic::Streaming<super::{request}>")
        } else {
            format!("super::{request}")
        };
        let function = &method.name;
        let route = if method.proto_name == "BatchCommands" {
            let encoded = format!("{function}_encoded");
            format!("receive_batches, {encoded}, {encoded}(crate::incoming::Batches<super::{request}>)")
        } else if method.client_streaming {
            format!("receive_stream, {function}")
        } else {
            format!("receive_message, {function}")
        };
        let sent = if method.server_streaming {
            format!("respond_with_stream(tonic::codegen::BoxStream<super::{response}>)")
        } else if is_paged(method) {
            format!("respond_with_pages(super::{response}) after negotiate_pages")
        } else {
            format!("respond_with_message(super::{response})")
        };
        method.comments.append_with_indent(0, code);
        *code += &format!("{:?} => {function}({received}) -> {sent}: {route};\n", path(service, method));
    }
    *code += "}\n}\n}\n";
}

fn write_client(service: &Service, code: &mut String) {
    let name = &service.name;
    *code += &format!("pub mod {}_client {{\ncrate::rpc::client::client! {{\n", snake_case(name));
    service.comments.append_with_indent(0, code);
    *code += &format!("{name}Client {{\n");
    for method in &service.methods {
        let (request, response) = (&method.input_type, &method.output_type);
        let one = format!("impl tonic::IntoRequest<super::{request}>");
        let many = format!("impl tonic::IntoStreamingRequest<Message = super::{request}>");
        let call = match (method.client_streaming, method.server_streaming) {
            (false, false) if is_paged(method) => format!("paged({one}) -> super::{response}"),
            (false, false) => format!("unary({one}) -> super::{response}"),
            (true, false) => format!("client_streaming({many}) -> super::{response}"),
            (false, true) => format!("server_streaming({one}) -> tonic::Streaming<super::{response}>"),
            (true, true) => format!("streaming({many}) -> tonic::Streaming<super::{response}>"),
        };
        method.comments.append_with_indent(0, code);
        *code += &format!("{:?} => {}: {call};\n", path(service, method), method.name);
    }
    *code += "}\n}\n}\n";
}

fn is_paged(method: &Method) -> bool {
    PAGED.contains(&method.output_proto_type.as_str())
}

fn path(service: &Service, method: &Method) -> String {
    format!("/{}.{}/{}", service.package, service.proto_name, method.proto_name)
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}

/// Writes one module per package: `pub mod metapb { include!(..) }`.
fn write_modules(descriptors: &prost_types::FileDescriptorSet, path: &Path) -> Result<(), Box<dyn Error>> {
    let mut packages: Vec<&str> = descriptors.file.iter().map(|file| file.package()).collect();
    packages.sort_unstable();
    packages.dedup();
    let modules: String = packages
        .iter()
        // Generated code is exempt from lints.
        .map(|package| {
            format!("#[allow(clippy::all)]\npub mod {package} {{ include!(concat!(env!(\"OUT_DIR\"), \"/{package}.rs\")); }}\n")
        })
        .collect();
    Ok(fs::write(path, modules)?)
}

/// Returns the paths of all singular fields whose type is in `types`. They occur only in top-level messages.
fn fields_of_types(descriptors: &prost_types::FileDescriptorSet, types: &[&str]) -> Vec<String> {
    let messages = descriptors
        .file
        .iter()
        .flat_map(|file| file.message_type.iter().map(move |message| (file.package(), message)));
    let fields = messages.flat_map(|(package, message)| message.field.iter().map(move |field| (package, message.name(), field)));
    fields
        .filter(|(_, _, field)| types.contains(&field.type_name()) && field.label() != Label::Repeated)
        .map(|(package, message, field)| format!(".{package}.{message}.{}", field.name()))
        .collect()
}
