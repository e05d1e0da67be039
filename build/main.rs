//! The build script: compiles RocksDB and generates code from `proto/` with protox.
//!
//! Writes to `OUT_DIR`:
//!
//! * one Rust file per protobuf package, with gRPC clients and servers;
//! * `descriptors.bin`, the compiled descriptors, for JSON output and the wire tests;
//! * `getters.rs`, accessors for the sub-messages of SwarmKit's messages;
//! * `method_auth.rs`, the RPC authorization table, from `proto/swarmkit-wire.json`.

mod rocksdb;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

use heck::{ToSnakeCase as _, ToUpperCamelCase as _};
use prost::Message as _;
use protox::prost_reflect::DescriptorPool;
use protox::prost_reflect::prost_types::FileDescriptorSet;

const PROTO_DIR: &str = "proto";
/// A description of SwarmKit's messages and RPCs, with the roles that may call each RPC.
const WIRE_SCHEMA: &str = "proto/swarmkit-wire.json";

/// Rust path by which other generated packages refer to `raftpb`.
const RAFTPB_PATH: &str = "crate::api::raftpb";

/// The fields whose type is wrapped in `Shared`.
const SHARED_FIELDS: [&str; 3] = [
    ".docker.swarmkit.v1.NetworkAttachment.network",
    ".docker.swarmkit.v1.ServiceSpec.task",
    ".docker.swarmkit.v1.Task.spec",
];

fn main() {
    rocksdb::link();

    println!("cargo:rerun-if-changed={PROTO_DIR}");
    let out_dir = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));

    let files = proto_files(Path::new(PROTO_DIR));
    let mut compiler = protox::Compiler::new([PROTO_DIR]).expect("proto directory");
    compiler
        .include_imports(true)
        .include_source_info(true)
        .open_files(&files)
        .unwrap_or_else(|error| panic!("protobuf sources do not compile: {error:?}"));
    let mut descriptors = compiler.file_descriptor_set();

    write_descriptors(&out_dir, &descriptors);
    write_getters(&out_dir, &compiler.descriptor_pool());
    write_method_auth(&out_dir, &descriptors);

    descriptors.file.iter_mut().for_each(clear_deprecated);
    // Extern types are referenced but not generated, so two passes are needed: first the swarm
    // packages with `raftpb` as extern, then the raft packages.
    let swarm = builder().extern_path(".raftpb", RAFTPB_PATH);
    let swarm = SHARED_FIELDS
        .iter()
        .fold(swarm, |swarm, it| swarm.boxed(it));
    generate(swarm, descriptors.clone());
    share_boxed_fields(&out_dir.join("docker.swarmkit.v1.rs"));
    descriptors
        .file
        .retain(|file| matches!(file.package(), "raftpb" | "walpb" | "snappb"));
    generate(builder(), descriptors);
}

/// Lists the `.proto` files under `dir`, sorted for reproducible builds.
fn proto_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).expect("readable proto directory") {
        let path = entry.expect("directory entry").path();
        if path.is_dir() {
            files.extend(proto_files(&path));
        } else if path.extension().is_some_and(|ext| ext == "proto") {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Returns a code generator that uses ordered maps, which make encoding deterministic.
fn builder() -> tonic_prost_build::Builder {
    tonic_prost_build::configure()
        .build_client(true)
        .build_server(true)
        .btree_map(".")
}

fn generate(builder: tonic_prost_build::Builder, descriptors: FileDescriptorSet) {
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    builder
        .compile_fds_with_config(descriptors, config)
        .expect("generated code can be written");
}

/// Replaces `Box`, the only wrapper that prost can give a field, with `Shared`.
fn share_boxed_fields(file: &Path) {
    const BOX: &str = "::prost::alloc::boxed::Box<";
    let code = fs::read_to_string(file).expect("generated code");
    assert_eq!(code.matches(BOX).count(), SHARED_FIELDS.len());
    fs::write(file, code.replace(BOX, "Shared<")).expect("writable OUT_DIR");
}

/// Writes the descriptors without source information.
fn write_descriptors(out_dir: &Path, descriptors: &FileDescriptorSet) {
    let mut stripped = descriptors.clone();
    for file in &mut stripped.file {
        file.source_code_info = None;
    }
    fs::write(out_dir.join("descriptors.bin"), stripped.encode_to_vec()).expect("writable OUT_DIR");
}

/// Writes a getter for each singular sub-message of the objects and specs. As in protobuf's other
/// language bindings, it returns an empty message if the field is absent.
fn write_getters(out_dir: &Path, pool: &DescriptorPool) {
    const PACKAGE: &str = "docker.swarmkit.v1.";
    // Maps `docker.swarmkit.v1.Mount.BindOptions` to `mount::BindOptions`, as prost does.
    let rust_path = |full_name: &str| {
        let mut parts = full_name.strip_prefix(PACKAGE)?.split('.');
        let name = parts.next_back()?.to_upper_camel_case();
        Some(
            parts
                .map(|module| module.to_snake_case() + "::")
                .collect::<String>()
                + &name,
        )
    };
    let mut code = String::new();
    for message in pool.all_messages() {
        let file = message.parent_file();
        let has_getters = ["/objects.proto", "/specs.proto", "/types.proto"]
            .iter()
            .any(|name| file.name().ends_with(name));
        let Some(message_type) =
            rust_path(message.full_name()).filter(|_| has_getters && !message.is_map_entry())
        else {
            continue;
        };
        for field in message.fields() {
            let is_singular =
                !field.is_list() && !field.is_map() && field.containing_oneof().is_none();
            if is_singular
                && let Some(kind) = field.kind().as_message()
                && let Some(kind) = rust_path(kind.full_name())
            {
                let name = field.name().to_snake_case();
                code += &format!(
                    "impl {message_type} {{
                        #[inline]
                        pub fn {name}(&self) -> &{kind} {{
                            static EMPTY: LazyLock<{kind}> = LazyLock::new(Default::default);
                            match &self.{name} {{ Some(value) => value, None => &EMPTY }}
                        }}
                    }}\n"
                );
            }
        }
    }
    fs::write(out_dir.join("getters.rs"), code).expect("writable OUT_DIR");
}

/// Clears `deprecated` options before generating Rust. Older Engines still send those fields, so a
/// warning at each use would be noise. `descriptors.bin` keeps the options.
fn clear_deprecated(file: &mut protox::prost_reflect::prost_types::FileDescriptorProto) {
    for message in &mut file.message_type {
        for field in &mut message.field {
            if let Some(options) = &mut field.options {
                options.deprecated = None;
            }
        }
    }
    for method in file
        .service
        .iter_mut()
        .flat_map(|service| &mut service.method)
    {
        if let Some(options) = &mut method.options {
            options.deprecated = None;
        }
    }
}

/// The protobuf package of this project's own RPCs, which SwarmKit lacks. They all require the
/// manager role.
const EXTENSION_PACKAGE: &str = "swarmmanager.v1";

/// gRPC services whose calls a follower forwards to the leader if they arrive on the remote port.
const FORWARDED_REMOTE: [&str; 6] = [
    "CA",
    "NodeCA",
    "Dispatcher",
    "RaftMembership",
    "ResourceAllocator",
    "LogBroker",
];

/// The same for calls that arrive on the control socket.
const FORWARDED_LOCAL: [&str; 7] = [
    "CA",
    "NodeCA",
    "Dispatcher",
    "Control",
    "Logs",
    "ResourceAllocator",
    "LogBroker",
];

/// The same for services of our extension package, on either listener.
const FORWARDED_EXTENSIONS: [&str; 7] = [
    "History",
    "RootKey",
    "Orchestration",
    "JoinTokens",
    "Nodes",
    "Registries",
    "Restore",
];

/// The methods of our extension package that workers may call too.
const WORKER_EXTENSIONS: [&str; 1] = ["WithdrawNode"];

/// One row of the authorization table. `api::roles::MethodAuth` describes the fields.
#[derive(Default)]
struct Method {
    roles: Vec<&'static str>,
    insecure: bool,
    forward_remote: bool,
    forward_local: bool,
    client_stream: bool,
    server_stream: bool,
}

/// Writes the authorization table, sorted by path for binary search.
fn write_method_auth(out_dir: &Path, descriptors: &FileDescriptorSet) {
    let schema = fs::read_to_string(WIRE_SCHEMA).expect("readable wire schema");
    let schema: serde_json::Value = serde_json::from_str(&schema).expect("wire schema is JSON");
    let mut methods: BTreeMap<String, Method> = BTreeMap::new();
    for (package, content) in schema["packages"].as_object().expect("packages") {
        for (service, rpcs) in content["services"].as_object().expect("services") {
            for (rpc, definition) in rpcs.as_object().expect("rpcs") {
                let roles = definition["roles"].as_array().expect("roles").iter();
                let roles = roles.map(|role| role_variant(role.as_str().expect("role")));
                let flag = |name: &str| definition[name].as_bool().expect("boolean");
                let method = Method {
                    roles: roles.collect(),
                    insecure: flag("insecure"),
                    forward_remote: FORWARDED_REMOTE.contains(&service.as_str()),
                    forward_local: FORWARDED_LOCAL.contains(&service.as_str()),
                    client_stream: flag("client_stream"),
                    server_stream: flag("server_stream"),
                };
                methods.insert(format!("/{package}.{service}/{rpc}"), method);
            }
        }
    }
    let extension_files = descriptors
        .file
        .iter()
        .filter(|file| file.package() == EXTENSION_PACKAGE);
    for service in extension_files.flat_map(|file| &file.service) {
        for rpc in &service.method {
            let path = format!("/{EXTENSION_PACKAGE}.{}/{}", service.name(), rpc.name());
            let is_forwarded = FORWARDED_EXTENSIONS.contains(&service.name());
            let mut roles = vec!["Role::Manager"];
            if WORKER_EXTENSIONS.contains(&rpc.name()) {
                roles.push("Role::Worker");
            }
            let method = Method {
                roles,
                forward_remote: is_forwarded,
                forward_local: is_forwarded,
                client_stream: rpc.client_streaming(),
                server_stream: rpc.server_streaming(),
                ..Method::default()
            };
            methods.insert(path, method);
        }
    }

    let mut code = format!("static METHODS: [MethodAuth; {}] = [\n", methods.len());
    for (path, method) in &methods {
        let roles = method.roles.join(", ");
        writeln!(
            code,
            "    MethodAuth {{ path: {path:?}, roles: &[{roles}], insecure: {}, \
             forward_remote: {}, forward_local: {}, client_stream: {}, server_stream: {} }},",
            method.insecure,
            method.forward_remote,
            method.forward_local,
            method.client_stream,
            method.server_stream,
        )
        .expect("writing to a string");
    }
    code.push_str("];\n");
    fs::write(out_dir.join("method_auth.rs"), code).expect("writable OUT_DIR");
}

/// Returns the `api::roles::Role` variant for a certificate's organizational unit.
fn role_variant(unit: &str) -> &'static str {
    match unit {
        "swarm-worker" => "Role::Worker",
        "swarm-manager" => "Role::Manager",
        other => panic!("unknown role {other} in {WIRE_SCHEMA}"),
    }
}
