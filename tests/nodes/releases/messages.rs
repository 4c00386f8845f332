//! The messages and services of gRPC, as clients, clients of etcd and other nodes use them.
//!
//! Links also store some of them, so a released field number never gets another meaning. A field may go only if its number is
//! `reserved`. `MAINSTAY_RECORD_RELEASE=1` adds what is new to the lists.

use std::collections::BTreeSet;

use mainstay_proto::DESCRIPTORS;
use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

fn describe_field(field: &FieldDescriptorProto) -> String {
    let kind = match field.r#type() {
        Type::Message | Type::Enum => field.type_name().trim_start_matches('.').to_owned(),
        other => other.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    };
    let repeated = if field.label() == Label::Repeated { "repeated " } else { "" };
    format!("{} = {repeated}{kind} {}", field.number(), field.name())
}

fn describe_enum(list: &EnumDescriptorProto, path: &str, lines: &mut BTreeSet<String>) {
    lines.extend(list.value.iter().map(|v| format!("enum {path}.{}: {} = {}", list.name(), v.number(), v.name())));
}

fn describe_message(message: &DescriptorProto, path: &str, lines: &mut BTreeSet<String>) {
    let path = format!("{path}.{}", message.name());
    lines.insert(format!("message {path}"));
    lines.extend(message.field.iter().map(|f| format!("message {path}: {}", describe_field(f))));
    let reserved = message.reserved_range.iter().flat_map(|range| range.start()..range.end());
    lines.extend(reserved.map(|number| format!("message {path}: {number} = reserved")));
    message.nested_type.iter().for_each(|nested| describe_message(nested, &path, lines));
    message.enum_type.iter().for_each(|list| describe_enum(list, &path, lines));
}

fn describe(files: &FileDescriptorSet) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for file in &files.file {
        let package = file.package();
        file.message_type.iter().for_each(|m| describe_message(m, package, &mut lines));
        file.enum_type.iter().for_each(|list| describe_enum(list, package, &mut lines));
        for service in &file.service {
            for m in &service.method {
                let stream = |is: bool| if is { "stream " } else { "" };
                let request = format!("{}{}", stream(m.client_streaming()), m.input_type());
                let response = format!("{}{}", stream(m.server_streaming()), m.output_type());
                lines.insert(format!(
                    "service {package}.{}: {}({request}) returns {response}",
                    service.name(),
                    m.name()
                ));
            }
        }
    }
    lines
}

/// Returns the released lines that no longer hold.
fn broken<'a>(released: &'a BTreeSet<String>, today: &'a BTreeSet<String>) -> Vec<&'a String> {
    let is_reserved =
        |line: &str| line.split_once(" = ").is_some_and(|(number, _)| today.contains(&format!("{number} = reserved")));
    released.difference(today).filter(|line| !is_reserved(line)).collect()
}

fn check(list: &str, descriptors: &[u8]) {
    let today = describe(&FileDescriptorSet::decode(descriptors).unwrap());
    let text = std::fs::read_to_string(super::stored(list)).unwrap();
    let released: BTreeSet<_> = text.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect();
    assert!(released.len() > 10, "{list} has only {released:?}");
    let broken = broken(&released, &today);
    assert!(broken.is_empty(), "released programs and stored links rely on these: {broken:#?}");
    if std::env::var_os("MAINSTAY_RECORD_RELEASE").is_some() {
        let lines: String = today.iter().map(|line| format!("{line}\n")).collect();
        std::fs::write(super::stored(list), format!("# Released. Do not edit; see tests/README.md.\n{lines}")).unwrap();
    }
}

#[test]
fn released_messages_are_understood() {
    check("messages.txt", DESCRIPTORS);
}

#[test]
fn released_messages_of_etcd_are_understood() {
    check("etcd-messages.txt", mainstay_proto::etcd::DESCRIPTORS);
}

#[test]
fn a_field_may_go_only_if_its_number_stays_reserved() {
    let lines = |field: &str| BTreeSet::from([format!("message M: {field}")]);
    for (released, today, is_allowed) in [
        ("1 = bool a", "1 = reserved", true),
        ("1 = bool a", "2 = reserved", false),
        ("1 = bool a", "1 = bytes a", false),
        ("1 = reserved", "1 = bool a", false),
    ] {
        assert_eq!(broken(&lines(released), &lines(today)).is_empty(), is_allowed, "{released}, then {today}");
    }
}
