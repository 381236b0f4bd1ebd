//! Checks that the messages, fields, enums and RPCs of released versions are unchanged, because other
//! programs and stored rows depend on them.
//!
//! `tests/compat/RELEASE/messages.txt` has a line for each. A line that no longer matches is a compatibility
//! break, so do not update the file. [`record`] writes the file for the next release.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, ServiceDescriptorProto};

/// The releases that we must stay compatible with.
const RELEASES: [&str; 5] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0"];

fn messages_of(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/compat").join(release).join("messages.txt")
}

/// Returns one line for each definition in the `.proto` files that others rely on.
fn facts() -> BTreeSet<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("proto");
    let files = std::fs::read_dir(folder.join("eggs/v1")).unwrap().map(|file| file.unwrap().path());
    let descriptors = protox::compile(files, [&folder]).unwrap();
    let mut facts = BTreeSet::new();
    for file in &descriptors.file {
        file.enum_type.iter().for_each(|described| facts.extend(of_enum("", described)));
        file.service.iter().for_each(|service| facts.extend(of_service(service)));
        let mut waiting: Vec<(String, &DescriptorProto)> =
            file.message_type.iter().map(|message| (String::new(), message)).collect();
        while let Some((within, message)) = waiting.pop() {
            let name = format!("{within}{}", message.name());
            facts.extend(of_message(&name, message));
            let within = format!("{name}.");
            message.enum_type.iter().for_each(|described| facts.extend(of_enum(&within, described)));
            waiting.extend(message.nested_type.iter().map(|nested| (within.clone(), nested)));
        }
    }
    facts
}

fn of_message(name: &str, message: &DescriptorProto) -> Vec<String> {
    let fields = message.field.iter().map(|field| {
        let kind = match field.r#type() {
            Type::Message | Type::Enum => field.type_name().trim_start_matches(".eggs.v1.").to_owned(),
            scalar => scalar.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
        };
        let repeated = if field.label() == Label::Repeated { "repeated " } else { "" };
        let optional = if field.proto3_optional() { "optional " } else { "" };
        let choice = match field.oneof_index {
            Some(index) if !field.proto3_optional() => {
                let index = usize::try_from(index).unwrap();
                format!(" of {}", message.oneof_decl[index].name())
            }
            _ => String::new(),
        };
        format!("{name}.{} = {}: {repeated}{optional}{kind}{choice}", field.name(), field.number())
    });
    fields.chain([format!("message {name}")]).collect()
}

fn of_enum(within: &str, described: &EnumDescriptorProto) -> Vec<String> {
    let value = |name: &str, number| format!("{within}{}.{name} = {number}", described.name());
    described.value.iter().map(|one| value(one.name(), one.number())).collect()
}

fn of_service(service: &ServiceDescriptorProto) -> Vec<String> {
    let stream = |streams| if streams { "stream " } else { "" };
    let calls = service.method.iter().map(|call| {
        let (asks, answers) = (stream(call.client_streaming()), stream(call.server_streaming()));
        let [request, reply] =
            [call.input_type(), call.output_type()].map(|name| name.trim_start_matches(".eggs.v1."));
        format!("{}/{}: {asks}{request} -> {answers}{reply}", service.name(), call.name())
    });
    calls.collect()
}

#[test]
fn released_wire_and_storage_formats_are_unchanged() {
    if let Ok(release) = std::env::var("EGGS_COMPAT_RECORD") {
        record(&release);
    }
    let now = facts();
    for release in RELEASES {
        let promised = std::fs::read_to_string(messages_of(release)).unwrap();
        let broken: Vec<&str> = promised.lines().filter(|fact| !now.contains(*fact)).collect();
        assert!(broken.is_empty(), "programs of {release} rely on:\n{}", broken.join("\n"));
        assert!(promised.lines().count() > 500, "{} lines promise little", promised.lines().count());
    }
}

/// Records the current definitions for a new release.
fn record(release: &str) {
    let text: String = facts().iter().map(|fact| format!("{fact}\n")).collect();
    std::fs::write(messages_of(release), text).unwrap();
}
