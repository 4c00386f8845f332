//! The messages and services of gRPC, as clients, clients of etcd and other nodes use them.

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

#[test]
fn released_messages_are_understood() {
    super::check("messages.txt", &describe(&FileDescriptorSet::decode(DESCRIPTORS).unwrap()));
}

#[test]
fn released_messages_of_etcd_are_understood() {
    let files = FileDescriptorSet::decode(mainstay_proto::etcd::DESCRIPTORS).unwrap();
    super::check("etcd-messages.txt", &describe(&files));
}
