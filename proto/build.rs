//! Generates the messages and services from this crate's .proto files, without protoc.
//!
//! The generator emits two sets of service code, one for tonic and one for madsim's tonic; `tonic::include_proto!`
//! picks the set that matches the `tonic` in use. Bytes fields become `Bytes`, so keys and values are slices of the
//! request buffer. A table of message fields for JSON transcoding is generated from the same descriptors.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};

const FILES: [&str; 23] = [
    "authpb/auth.proto",
    "detcdpb/diagnostics.proto",
    "etcdserverpb/auth.proto",
    "etcdserverpb/cluster.proto",
    "etcdserverpb/etcdserver.proto",
    "etcdserverpb/header.proto",
    "etcdserverpb/kv.proto",
    "etcdserverpb/lease.proto",
    "etcdserverpb/maintenance.proto",
    "etcdserverpb/raft_internal.proto",
    "etcdserverpb/rpc.proto",
    "etcdserverpb/watch.proto",
    "grpc/health/v1/health.proto",
    "leasepb/lease.proto",
    "membershippb/membership.proto",
    "mvccpb/kv.proto",
    "otlp/trace.proto",
    "raftpb/raft.proto",
    "snappb/snap.proto",
    "v3electionpb/election.proto",
    "v3lockpb/lock.proto",
    "versionpb/version.proto",
    "walpb/record.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    let root = Path::new("proto");
    println!("cargo:rerun-if-changed=proto");
    println!("cargo:rerun-if-changed=build.rs");
    let mut compiler = protox::Compiler::new([root])?;
    compiler.include_imports(true).include_source_info(true).open_files(FILES)?;
    let directory = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(directory.join("schema.rs"), schema(&compiler.descriptor_pool())?)?;
    let descriptor_path = directory.join("detcd.bin");
    // protox's own encoder keeps the version annotations, which prost's descriptor types would drop.
    fs::write(&descriptor_path, compiler.encode_file_descriptor_set())?;
    madsim_tonic_build::configure()
        .file_descriptor_set_path(&descriptor_path)
        .skip_protoc_run()
        .emit_rerun_if_changed(false)
        .bytes(["."])
        .compile_protos(&FILES.map(|file| root.join(file)), &[root.to_path_buf()])?;
    replace_codec(&directory)
}

/// Replaces tonic's codec with the one in `src/codec.rs`. The madsim generator has no option for this.
fn replace_codec(directory: &Path) -> Result<(), Box<dyn Error>> {
    let path = directory.join("etcdserverpb.rs");
    let code = fs::read_to_string(&path)?;
    let default_codec = "tonic_prost::ProstCodec";
    if !code.contains(default_codec) && env::var_os("CARGO_CFG_MADSIM").is_none() {
        return Err(format!("{} no longer mentions {default_codec}", path.display()).into());
    }
    Ok(fs::write(path, code.replace(default_codec, "crate::codec::SmallBuffers"))?)
}

/// Generates the tables for `proto/src/schema.rs`: the client-facing methods and every message reachable from them.
fn schema(pool: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let (mut methods, mut messages, mut pending) = (String::new(), BTreeMap::new(), Vec::new());
    // etcd has no JSON mapping for third-party services.
    for service in
        pool.services().filter(|service| ["etcdserverpb", "v3electionpb", "v3lockpb"].contains(&service.package_name()))
    {
        for method in service.methods() {
            let (input, output) = (method.input(), method.output());
            writeln!(
                methods,
                "    Method {{ path: \"/{}/{}\", input: &{}, output: &{}, takes_stream: {}, gives_stream: {} }},",
                service.full_name(),
                method.name(),
                static_name(&input),
                static_name(&output),
                method.is_client_streaming(),
                method.is_server_streaming(),
            )?;
            pending.extend([input, output]);
        }
    }
    while let Some(message) = pending.pop() {
        if messages.contains_key(message.full_name()) {
            continue;
        }
        let mut fields = String::new();
        for field in message.fields() {
            writeln!(fields, "    {},", field_literal(&field)?)?;
            pending.extend(field.kind().as_message().cloned());
        }
        let constant = static_name(&message);
        let name = message.full_name();
        let text = format!("static {constant}: Message = Message {{ name: {name:?}, fields: &[\n{fields}] }};\n");
        messages.insert(name.to_owned(), text);
    }
    let messages: String = messages.into_values().collect();
    Ok(format!(
        "/// All client-facing etcd methods, except health checks.\npub static METHODS: &[Method] = &[\n{methods}];\n{messages}"
    ))
}

/// The name of a message's static: `ETCDSERVERPB_PUTREQUEST` for `etcdserverpb.PutRequest`.
fn static_name(message: &MessageDescriptor) -> String {
    message.full_name().replace('.', "_").to_uppercase()
}

fn field_literal(field: &FieldDescriptor) -> Result<String, Box<dyn Error>> {
    let kind = match field.kind() {
        Kind::Bool => "Bool".to_owned(),
        Kind::Int32 => "Int32".to_owned(),
        Kind::Int64 => "Int64".to_owned(),
        Kind::Uint32 => "Uint32".to_owned(),
        Kind::Uint64 => "Uint64".to_owned(),
        Kind::String => "Text".to_owned(),
        Kind::Bytes => "Bytes".to_owned(),
        Kind::Message(message) if !message.is_map_entry() => format!("Message(&{})", static_name(&message)),
        Kind::Enum(names) => {
            let names: Vec<_> = names.values().map(|value| (value.name().to_owned(), value.number())).collect();
            format!("Enum(&{names:?})")
        }
        other => return Err(format!("{}: schema.rs has no kind for {other:?}", field.full_name()).into()),
    };
    let (name, json_name, number) = (field.name(), field.json_name(), field.number());
    let is_repeated = field.is_list();
    let oneof = field.containing_oneof().map(|oneof| oneof.full_name().to_owned());
    Ok(format!(
        "Field {{ name: {name:?}, json_name: {json_name:?}, number: {number}, kind: Kind::{kind}, is_repeated: {is_repeated}, oneof: {oneof:?} }}"
    ))
}
