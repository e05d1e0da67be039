//! The build script: compiles RocksDB and generates code from `proto/` with protox.
//!
//! Writes to `OUT_DIR`:
//!
//! * one Rust file per protobuf package, with gRPC clients and servers;
//! * `descriptors.bin`, the compiled descriptors, for JSON output and the wire tests;
//! * `getters.rs`, accessors for the sub-messages of SwarmKit's messages;
//! * `methods.rs`, the list of the RPCs that a manager serves. Their rules are in `api::roles`.

mod rocksdb;

use std::path::{Path, PathBuf};
use std::{env, fs};

use heck::{ToSnakeCase as _, ToUpperCamelCase as _};
use prost::Message as _;
use protox::prost_reflect::DescriptorPool;
use protox::prost_reflect::prost_types::FileDescriptorSet;

const PROTO_DIR: &str = "proto";
/// The packages whose services a manager serves: SwarmKit's, and our extensions.
const SERVED_PACKAGES: [&str; 2] = ["docker.swarmkit.v1", "swarmmanager.v1"];

/// Rust path by which other generated packages refer to `raftpb`.
const RAFTPB_PATH: &str = "crate::api::raftpb";

/// The fields whose type is wrapped in `Shared`.
const SHARED_FIELDS: [&str; 4] = [
    ".docker.swarmkit.v1.NetworkAttachment.network",
    ".docker.swarmkit.v1.ServiceSpec.task",
    ".docker.swarmkit.v1.Task.service_annotations",
    ".docker.swarmkit.v1.Task.spec",
];

/// A field that is too large to copy, and so has the type `Bytes`.
const SNAPSHOT_DATA_FIELD: &str = ".swarmmanager.v1.SnapshotChunk.data";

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
    write_methods(&out_dir, &compiler.descriptor_pool());

    descriptors.file.iter_mut().for_each(clear_deprecated);
    // Extern types are referenced but not generated, so two passes are needed: first the swarm
    // packages with `raftpb` as extern, then the raft packages.
    let swarm = builder()
        .extern_path(".raftpb", RAFTPB_PATH)
        .bytes(SNAPSHOT_DATA_FIELD);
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

/// Writes an array with the path of each RPC, and whether its request and its response are streams.
/// It is sorted by path, for binary search.
fn write_methods(out_dir: &Path, pool: &DescriptorPool) {
    let served = pool
        .services()
        .filter(|service| SERVED_PACKAGES.contains(&service.package_name()));
    let mut methods = Vec::new();
    for service in served {
        for rpc in service.methods() {
            let path = format!("/{}/{}", service.full_name(), rpc.name());
            methods.push((path, rpc.is_client_streaming(), rpc.is_server_streaming()));
        }
    }

    methods.sort();
    fs::write(out_dir.join("methods.rs"), format!("{methods:?}")).expect("writable OUT_DIR");
}
