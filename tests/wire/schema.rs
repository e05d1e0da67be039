//! Compares the compiled descriptors with the recorded SwarmKit schema, in both directions.
//!
//! Each side is flattened to a map from a name, such as `docker.swarmkit.v1.Node.spec`, to a
//! one-line description, so that a failure lists the names that differ.

use std::collections::BTreeMap;

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
    FileDescriptorSet,
};
use serde_json::Value;
use swarm_manager::api::{FILE_DESCRIPTOR_SET, roles};

/// One-line descriptions by fully qualified name.
type Descriptions = BTreeMap<String, String>;

fn schema() -> Value {
    serde_json::from_str(include_str!("../../proto/swarmkit-wire.json")).unwrap()
}

fn descriptors() -> Vec<FileDescriptorProto> {
    FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap().file
}

/// Returns our file descriptors for the packages that `schema` records.
fn descriptors_covered_by(schema: &Value) -> Vec<FileDescriptorProto> {
    let packages = schema["packages"].as_object().unwrap();
    let mut files = descriptors();
    files.retain(|file| packages.contains_key(file.package()));
    files
}

fn assert_same(subject: &str, ours: &Descriptions, schema: &Descriptions) {
    assert!(!schema.is_empty(), "schema has no {subject}");
    let mut differences = Vec::new();
    for (name, recorded) in schema {
        match ours.get(name) {
            None => differences.push(format!("missing: {name}: {recorded}")),
            Some(line) if line != recorded => {
                differences.push(format!("differs: {name}: {line} instead of {recorded}"));
            }
            Some(_) => {}
        }
    }
    for (name, line) in ours {
        if !schema.contains_key(name) {
            differences.push(format!("unexpected: {name}: {line}"));
        }
    }
    assert!(
        differences.is_empty(),
        "{subject}:\n{}",
        differences.join("\n")
    );
}

/// Calls `visit` with the full name of each message, skipping map entries.
fn each_message(
    scope: &str,
    list: &[DescriptorProto],
    visit: &mut dyn FnMut(&str, &DescriptorProto),
) {
    for message in list.iter().filter(|message| !is_map_entry(message)) {
        let name = format!("{scope}.{}", message.name());
        visit(&name, message);
        each_message(&name, &message.nested_type, visit);
    }
}

fn is_map_entry(message: &DescriptorProto) -> bool {
    message.options.as_ref().is_some_and(|o| o.map_entry())
}

fn field_type_name(field: &FieldDescriptorProto) -> String {
    match field.r#type() {
        Type::Message | Type::Enum => field.type_name().to_owned(),
        scalar => scalar
            .as_str_name()
            .trim_start_matches("TYPE_")
            .to_lowercase(),
    }
}

/// Describes one of our fields as `NUMBER [repeated] TYPE [oneof NAME] [deprecated]`.
fn our_field_line(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let map_entry = message.nested_type.iter().find(|nested| {
        is_map_entry(nested) && field.type_name().ends_with(&format!(".{}", nested.name()))
    });
    let mut line = format!("{} ", field.number());
    if let Some(map_entry) = map_entry {
        let key = field_type_name(&map_entry.field[0]);
        let value = field_type_name(&map_entry.field[1]);
        line += &format!("map<{key},{value}>");
    } else {
        if field.label() == Label::Repeated {
            line += "repeated ";
        }
        line += &field_type_name(field);
    }
    if let Some(index) = field.oneof_index {
        line += &format!(" oneof {}", message.oneof_decl[index as usize].name());
    }
    if field.options.as_ref().is_some_and(|o| o.deprecated()) {
        line += " deprecated";
    }
    line
}

/// Describes a recorded SwarmKit field in the format of [`our_field_line`].
fn schema_field_line(field: &Value) -> String {
    let mut line = format!("{} ", field["number"]);
    if field["repeated"].as_bool().unwrap_or(false) {
        line += "repeated ";
    }
    line += field["type"].as_str().unwrap();
    if let Some(oneof) = field["oneof"].as_str() {
        line += &format!(" oneof {oneof}");
    }
    if field["deprecated"].as_bool().unwrap_or(false) {
        line += " deprecated";
    }
    line
}

fn each_enum(file: &FileDescriptorProto, visit: &mut dyn FnMut(&str, &EnumDescriptorProto)) {
    let scope = file.package();
    for enumeration in &file.enum_type {
        visit(&format!("{scope}.{}", enumeration.name()), enumeration);
    }
    each_message(scope, &file.message_type, &mut |name, message| {
        for enumeration in &message.enum_type {
            visit(&format!("{name}.{}", enumeration.name()), enumeration);
        }
    });
}

#[test]
fn packages_match_schema() {
    let schema = schema();
    for (package, content) in schema["packages"].as_object().unwrap() {
        let files: Vec<_> = descriptors()
            .into_iter()
            .filter(|f| f.package() == package)
            .collect();
        let mut names: Vec<_> = files
            .iter()
            .map(|file| file.name().rsplit('/').next().unwrap().to_owned())
            .collect();
        names.sort();
        let mut expected: Vec<String> = serde_json::from_value(content["files"].clone()).unwrap();
        expected.sort();
        assert_eq!(names, expected, "{package}");
        for file in &files {
            // The compiler leaves the syntax out if it is proto2.
            let syntax = if file.syntax().is_empty() {
                "proto2"
            } else {
                file.syntax()
            };
            assert_eq!(
                syntax,
                content["syntax"].as_str().unwrap(),
                "{}",
                file.name()
            );
        }
    }
}

#[test]
fn messages_match_schema() {
    let schema = schema();
    let (mut ours, mut swarmkit) = (Descriptions::new(), Descriptions::new());
    for file in descriptors_covered_by(&schema) {
        each_message(file.package(), &file.message_type, &mut |name, message| {
            ours.insert(name.to_owned(), "message".to_owned());
            for field in &message.field {
                let line = our_field_line(message, field);
                ours.insert(format!("{name}.{}", field.name()), line);
            }
        });
    }
    for (package, content) in schema["packages"].as_object().unwrap() {
        for (message, recorded) in content["messages"].as_object().unwrap() {
            let name = format!("{package}.{message}");
            for field in recorded["fields"].as_array().unwrap() {
                let field_name = field["name"].as_str().unwrap();
                swarmkit.insert(format!("{name}.{field_name}"), schema_field_line(field));
            }
            swarmkit.insert(name, "message".to_owned());
        }
    }
    assert_same("messages and fields", &ours, &swarmkit);
}

#[test]
fn enums_match_schema() {
    let schema = schema();
    let (mut ours, mut swarmkit) = (Descriptions::new(), Descriptions::new());
    for file in descriptors_covered_by(&schema) {
        each_enum(&file, &mut |name, enumeration| {
            for value in &enumeration.value {
                ours.insert(
                    format!("{name}.{}", value.name()),
                    value.number().to_string(),
                );
            }
        });
    }
    for (package, content) in schema["packages"].as_object().unwrap() {
        for (enumeration, values) in content["enums"].as_object().unwrap() {
            for (value, number) in values.as_object().unwrap() {
                swarmkit.insert(
                    format!("{package}.{enumeration}.{value}"),
                    number.to_string(),
                );
            }
        }
    }
    assert_same("enums", &ours, &swarmkit);
}

fn method_line(
    request: &str,
    response: &str,
    client_stream: bool,
    server_stream: bool,
    deprecated: bool,
) -> String {
    format!(
        "{request} {response} client_stream={client_stream} server_stream={server_stream} deprecated={deprecated}"
    )
}

#[test]
fn services_match_schema() {
    let schema = schema();
    let (mut ours, mut swarmkit) = (Descriptions::new(), Descriptions::new());
    for file in descriptors_covered_by(&schema) {
        for service in &file.service {
            for method in &service.method {
                let line = method_line(
                    method.input_type(),
                    method.output_type(),
                    method.client_streaming(),
                    method.server_streaming(),
                    method.options.as_ref().is_some_and(|o| o.deprecated()),
                );
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                ours.insert(path, line);
            }
        }
    }
    each_schema_method(&schema, |path, recorded| {
        let line = method_line(
            recorded["request"].as_str().unwrap(),
            recorded["response"].as_str().unwrap(),
            recorded["client_stream"].as_bool().unwrap(),
            recorded["server_stream"].as_bool().unwrap(),
            recorded["deprecated"].as_bool().unwrap(),
        );
        swarmkit.insert(path, line);
    });
    assert_same("methods", &ours, &swarmkit);
}

fn each_schema_method(schema: &Value, mut visit: impl FnMut(String, &Value)) {
    for (package, content) in schema["packages"].as_object().unwrap() {
        for (service, methods) in content["services"].as_object().unwrap() {
            for (method, recorded) in methods.as_object().unwrap() {
                visit(format!("/{package}.{service}/{method}"), recorded);
            }
        }
    }
}

/// The schema does not record packing, so SwarmKit's unpacked fields are listed here.
#[test]
fn only_known_repeated_fields_are_unpacked() {
    let mut unpacked = Vec::new();
    for file in descriptors() {
        each_message(file.package(), &file.message_type, &mut |name, message| {
            for field in &message.field {
                if field.options.as_ref().and_then(|o| o.packed) == Some(false) {
                    unpacked.push(format!("{name}.{}", field.name()));
                }
            }
        });
    }
    unpacked.sort();
    let expected = [
        "docker.swarmkit.v1.ClusterSnapshot.removed",
        "docker.swarmkit.v1.ListNodesRequest.Filters.memberships",
        "docker.swarmkit.v1.ListNodesRequest.Filters.roles",
        "docker.swarmkit.v1.ListTasksRequest.Filters.desired_states",
    ];
    assert_eq!(unpacked, expected);
}

#[test]
fn role_table_matches_schema() {
    let ours: Descriptions = roles::all()
        .iter()
        .filter(|method| !method.path.starts_with("/swarmmanager."))
        .map(|method| {
            let mut org_units: Vec<_> = method
                .roles
                .iter()
                .map(|role| role.organizational_unit())
                .collect();
            org_units.sort_unstable();
            (
                method.path.to_owned(),
                format!("{org_units:?} insecure={}", method.insecure),
            )
        })
        .collect();
    let mut swarmkit = Descriptions::new();
    each_schema_method(&schema(), |path, recorded| {
        let mut org_units: Vec<_> = recorded["roles"]
            .as_array()
            .unwrap()
            .iter()
            .map(|role| role.as_str().unwrap())
            .collect();
        org_units.sort_unstable();
        swarmkit.insert(
            path,
            format!("{org_units:?} insecure={}", recorded["insecure"]),
        );
    });
    assert_same("roles", &ours, &swarmkit);
}

#[test]
fn every_method_has_an_authorization_rule() {
    let mut methods = 0;
    // Managers call CSI drivers, but do not serve that protocol.
    for file in descriptors().iter().filter(|it| it.package() != "csi.v1") {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let rule = roles::lookup(&path).unwrap_or_else(|| panic!("no rule for {path}"));
                assert_eq!(rule.path, path);
                if file.package() == "swarmmanager.v1" {
                    // A node whose join has failed removes itself, and a former manager asks whether
                    // its backup is the last.
                    let is_for_workers =
                        ["WithdrawNode", "FindNewestBackup"].contains(&method.name());
                    assert!(rule.roles.contains(&roles::Role::Manager));
                    assert_eq!(rule.roles.len(), 1 + usize::from(is_for_workers), "{path}");
                    assert!(!rule.insecure);
                }
                methods += 1;
            }
        }
    }
    assert_eq!(methods, roles::all().len());
}
