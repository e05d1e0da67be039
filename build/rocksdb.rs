//! Compilation of the RocksDB sources that ship with `librocksdb-sys`.
//!
//! That crate would compile its 340 source files one by one, and header parsing dominates. Merged
//! into a few translation units, as in RocksDB's own unity build, they compile several times
//! faster. So `.cargo/config.toml` has the crate only generate the bindings. In a build that does
//! not read that file, such as `cargo install --git`, the crate compiles its library too. Ours is
//! linked whole and ahead of it, so that every program has our patch and our compression settings.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::{env, fs};

/// The path prefixes of the sources that run for each key that is read or written. A debug build
/// optimizes only these. The others open, flush and compact a database, or are never called.
const HOT_SOURCES: [&str; 22] = [
    "cache/lru_cache.cc",
    "db/arena_wrapped_db_iter.cc",
    "db/db_impl/db_impl.cc",
    "db/db_impl/db_impl_write.cc",
    "db/db_iter.cc",
    "db/dbformat.cc",
    "db/memtable",
    "db/write_batch.cc",
    "db/write_thread.cc",
    "memory/arena.cc",
    "memtable/skiplistrep.cc",
    "options/",
    "table/block_based/block.cc",
    "table/block_based/block_builder.cc",
    "table/merging_iterator.cc",
    "util/coding.cc",
    "util/comparator.cc",
    "util/crc32c",
    "util/hash.cc",
    "util/string_util.cc",
    "util/thread_local.cc",
    "util/xxhash.cc",
];

// The numbers of translation units. Compiling one takes up to 2 GB of memory, and the hot ones are
// compiled before the others begin.
const HOT_UNITS: usize = 2;
const COLD_UNITS: usize = 4;

const LIBRARY: &str = "patched_rocksdb";
const EMPTY_ARCHIVE: &str = "!<arch>\n";
const PATCHED_LOG_READER: &str = "patched_log_reader.cc";

/// The macros that RocksDB's own build defines for Linux with LZ4 and without assertions.
const DEFINES: [&str; 11] = [
    "NDEBUG",
    "LZ4",
    "OS_LINUX",
    "HAVE_ALIGNED_NEW",
    "HAVE_UINT128_EXTENSION",
    "ROCKSDB_PLATFORM_POSIX",
    "ROCKSDB_LIB_IO_POSIX",
    "ROCKSDB_AUXV_GETAUXVAL_PRESENT",
    "ROCKSDB_FALLOCATE_PRESENT",
    "ROCKSDB_RANGESYNC_PRESENT",
    "ROCKSDB_SCHED_GETCPU_PRESENT",
];

/// Tells Cargo to link our build of RocksDB.
pub fn link() {
    let root = path_from_env("DEP_ROCKSDB_CARGO_MANIFEST_DIR");
    link_table_verifier(&root);

    let dir = ensure_archive(&root);
    println!("cargo:rustc-link-search=native={}", dir.display());
    println!("cargo:rustc-link-lib=static:-bundle,+whole-archive={LIBRARY}");
}

/// Compiles the library if necessary, and returns its directory.
///
/// That is beside the directories of the build scripts, so that neither a change to this package
/// nor other flags for rustc rebuild it.
fn ensure_archive(root: &Path) -> PathBuf {
    let out_dir = path_from_env("OUT_DIR");
    let build = configure(root);
    let scripts_dir = out_dir.ancestors().nth(2).expect("OUT_DIR has parents");
    let dir = scripts_dir.join(format!("{LIBRARY}-{}", fingerprint(&build)));
    let archive = format!("lib{LIBRARY}.a");
    if dir.join(&archive).exists() {
        return dir;
    }

    let build_dir = out_dir.join("rocksdb");
    compile(build, root, &build_dir);

    fs::create_dir_all(&dir).expect("writable target directory");
    // `librocksdb-sys` asks the linker for this library if it compiles none.
    fs::write(dir.join("librocksdb.a"), EMPTY_ARCHIVE).expect("writable target directory");
    fs::rename(build_dir.join(&archive), dir.join(&archive)).expect("writable target directory");
    fs::remove_dir_all(build_dir).expect("writable OUT_DIR");
    dir
}

/// Returns a hash of this file, the compiler's version and its flags, which name the sources.
fn fingerprint(build: &cc::Build) -> String {
    let compiler = build.get_compiler();
    let version = compiler.to_command().arg("--version").output();
    let mut hasher = DefaultHasher::new();
    include_str!("rocksdb.rs").hash(&mut hasher);
    version.expect("a C++ compiler").stdout.hash(&mut hasher);
    compiler.args().hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// Compiles and links the one RocksDB call that its C API lacks.
fn link_table_verifier(root: &Path) {
    const SOURCE: &str = "build/verify_table.cc";
    println!("cargo:rerun-if-changed={SOURCE}");
    cc::Build::new()
        .file(SOURCE)
        .include(root.join("rocksdb/include"))
        .cpp(true)
        .cpp_link_stdlib(None)
        .std("c++20")
        .define("NDEBUG", "1")
        .flags(["-include", "cstdint", "-w"])
        .debug(false)
        .compile("verify_table");
}

/// Writes a corrected copy of RocksDB's log reader to `build_dir`.
///
/// If a record's type is corrupt and claims that the log was recycled, the original reports a bad
/// record without consuming it. Opening a database with such a manifest or WAL then never returns.
/// The copy treats the record like any other whose checksum does not match.
fn patch_log_reader(root: &Path, build_dir: &Path) {
    const FAULTY: &str = "with a recycled record\n        return kBadRecord;";
    const CORRECTED: &str =
        "\n*drop_size = buffer_.size(); buffer_.clear(); return kBadRecordChecksum;";
    let source = fs::read_to_string(root.join("rocksdb/db/log_reader.cc")).expect("log reader");
    assert!(source.contains(FAULTY), "RocksDB's log reader has changed");
    let patched = source.replace(FAULTY, CORRECTED);
    fs::write(build_dir.join(PATCHED_LOG_READER), patched).expect("writable OUT_DIR");
}

/// Writes the library to `build_dir`.
fn compile(mut build: cc::Build, root: &Path, build_dir: &Path) {
    fs::create_dir_all(build_dir).expect("writable OUT_DIR");
    patch_log_reader(root, build_dir);

    let list = fs::read_to_string(root.join("rocksdb_lib_sources.txt")).expect("source list");
    let (hot_sources, cold_sources): (Vec<&str>, Vec<&str>) = list
        .split_whitespace()
        .filter(|file| *file != "util/build_version.cc")
        .partition(|file| HOT_SOURCES.iter().any(|prefix| file.starts_with(prefix)));
    build
        .include(path_from_env("DEP_LZ4_INCLUDE"))
        .out_dir(build_dir);

    let hot_objects = build
        .clone()
        .files(write_units(build_dir, "hot", &hot_sources, HOT_UNITS))
        .compile_intermediates();

    if is_debug_build() {
        build.opt_level(0);
    }
    build
        .objects(hot_objects)
        .files(write_units(build_dir, "cold", &cold_sources, COLD_UNITS))
        .file(root.join("build_version.cc"))
        .compile(LIBRARY);
}

/// Writes `count` files to `build_dir` that together include all `sources`, and returns their paths.
fn write_units(build_dir: &Path, name: &str, sources: &[&str], count: usize) -> Vec<PathBuf> {
    let mut units = Vec::new();
    for (index, chunk) in sources.chunks(sources.len().div_ceil(count)).enumerate() {
        let includes: String = chunk
            .iter()
            .map(|file| file.replace("db/log_reader.cc", PATCHED_LOG_READER))
            .map(|file| format!("#include \"{file}\"\n"))
            .collect();

        let unit = build_dir.join(format!("{name}{index}.cc"));
        fs::write(&unit, includes).expect("writable OUT_DIR");
        units.push(unit);
    }
    units
}

fn is_debug_build() -> bool {
    env::var("OPT_LEVEL").is_ok_and(|level| level == "0")
}

/// Returns the compiler settings for the RocksDB sources in `root`.
fn configure(root: &Path) -> cc::Build {
    let mut build = cc::Build::new();
    for name in DEFINES {
        build.define(name, "1");
    }

    // bindgen needs clang anyway, and clang compiles unoptimized code much faster than GCC.
    let is_native = env::var("TARGET") == env::var("HOST");
    if is_debug_build() && is_native && setting("CXX").is_none() {
        build.compiler("clang++");
    }
    build.opt_level(if is_debug_build() { 1 } else { 2 });

    build
        .include(root.join("rocksdb"))
        .include(root.join("rocksdb/include"))
        .include(root.join("rocksdb/third-party/gtest-1.8.1/fused-src"))
        .cpp(true)
        .std("c++20")
        // Since GCC 13, other standard headers no longer include this.
        .flags(["-include", "cstdint"])
        .flag("-w")
        .debug(false)
        .flags(hardware_crc_flags())
        .inherit_rustflags(false)
        .cargo_metadata(false);
    build
}

/// Returns the flags with which RocksDB computes CRC32C in hardware.
///
/// On arm64, RocksDB tests for the instructions at run time. On x86-64 it does not, and some
/// virtual processors lack them, so the flags follow Rust's target features, as in `librocksdb-sys`.
fn hardware_crc_flags() -> Vec<&'static str> {
    if env::var("CARGO_CFG_TARGET_ARCH").is_ok_and(|arch| arch == "aarch64") {
        return vec!["-march=armv8-a+crc+crypto"];
    }
    let features = env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    let flag_for = |feature| match feature {
        "sse4.2" => Some("-msse4.2"),
        "pclmulqdq" => Some("-mpclmul"),
        _ => None,
    };
    features.split(',').filter_map(flag_for).collect()
}

/// Reads an environment variable that the user may set.
fn setting(name: &str) -> Option<String> {
    println!("cargo:rerun-if-env-changed={name}");
    env::var(name).ok()
}

fn path_from_env(name: &str) -> PathBuf {
    let value = env::var_os(name).unwrap_or_else(|| panic!("cargo did not set {name}"));
    value.into()
}
