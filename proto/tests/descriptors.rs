//! Checks the compiled descriptors against golden tables of etcd 3.7's messages, fields, enum values and methods.
//!
//! The tables were generated from etcd, not from this crate's .proto files, so they catch mistakes in those files. For
//! a field, the number, type, label and oneof are compared.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use detcd_proto::FILE_DESCRIPTOR_SET;
use prost_reflect::{Cardinality, DescriptorPool, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor, Syntax};

fn pool() -> DescriptorPool {
    DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap()
}

/// The first `columns` columns of a golden table, as a set of rows.
fn table(text: &str, columns: usize) -> BTreeSet<Vec<String>> {
    text.lines().skip(1).map(|line| line.split('\t').take(columns).map(str::to_owned).collect()).collect()
}

fn is_etcd_package(package: &str) -> bool {
    !package.starts_with("google.") && !package.starts_with("opentelemetry.") && package != "detcdpb"
}

fn type_name(field: &FieldDescriptor) -> String {
    match field.kind() {
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(kind) => kind.full_name().to_owned(),
        scalar => format!("{scalar:?}").to_lowercase(),
    }
}

fn label(message: &MessageDescriptor, field: &FieldDescriptor) -> &'static str {
    match (field.cardinality(), message.parent_file().syntax()) {
        (Cardinality::Repeated, _) => "repeated",
        (Cardinality::Optional, Syntax::Proto2) => "optional",
        (Cardinality::Required, _) => "required",
        (Cardinality::Optional, _) => "",
    }
}

fn field_row(message: &MessageDescriptor, field: &FieldDescriptor) -> Vec<String> {
    let package = message.package_name();
    let short_name = message.full_name().strip_prefix(package).unwrap().trim_start_matches('.');
    let oneof = field.containing_oneof().map_or(String::new(), |oneof| oneof.name().to_owned());
    vec![
        package.to_owned(),
        short_name.to_owned(),
        field.name().to_owned(),
        field.number().to_string(),
        type_name(field),
        label(message, field).to_owned(),
        oneof,
    ]
}

#[test]
fn fields_match_etcd() {
    let golden: BTreeSet<_> =
        table(include_str!("reference.tsv"), 7).into_iter().filter(|row| !row[2].is_empty()).collect();
    let mut actual = BTreeSet::new();
    for message in
        pool().all_messages().filter(|message| is_etcd_package(message.package_name()) && !message.is_map_entry())
    {
        for field in message.fields() {
            actual.insert(field_row(&message, &field));
        }
    }
    assert_eq!(golden.difference(&actual).collect::<Vec<_>>(), Vec::<&Vec<String>>::new(), "missing");
    assert_eq!(actual.difference(&golden).collect::<Vec<_>>(), Vec::<&Vec<String>>::new(), "not in etcd");
    assert!(golden.len() >= 366);
}

#[test]
fn enum_values_match_etcd() {
    let golden: BTreeSet<_> =
        table(include_str!("enums.tsv"), 4).into_iter().filter(|row| !row[2].is_empty()).collect();
    let mut actual = BTreeSet::new();
    for enum_type in pool().all_enums().filter(|enum_type| is_etcd_package(enum_type.package_name())) {
        let package = enum_type.package_name().to_owned();
        let short_name = enum_type.full_name().strip_prefix(&package).unwrap().trim_start_matches('.').to_owned();
        for value in enum_type.values() {
            actual.insert(vec![
                package.clone(),
                short_name.clone(),
                value.name().to_owned(),
                value.number().to_string(),
            ]);
        }
    }
    assert_eq!(golden, actual);
}

fn kind(method: &MethodDescriptor) -> &'static str {
    match (method.is_client_streaming(), method.is_server_streaming()) {
        (false, false) => "unary",
        (false, true) => "server-stream",
        (true, true) => "bidi-stream",
        (true, false) => "client-stream",
    }
}

#[test]
fn methods_match_etcd() {
    let golden = table(include_str!("methods.tsv"), 4);
    let mut actual = BTreeSet::new();
    for service in pool().services().filter(|service| is_etcd_package(service.package_name())) {
        for method in service.methods() {
            actual.insert(vec![
                format!("/{}/{}", service.full_name(), method.name()),
                method.input().full_name().to_owned(),
                method.output().full_name().to_owned(),
                kind(&method).to_owned(),
            ]);
        }
    }
    assert_eq!(golden, actual);
    assert_eq!(golden.len(), 49 + 3);
}
