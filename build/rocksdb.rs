//! Selection of the RocksDB library.
//!
//! The `rocksdb` crate calls functions that RocksDB 8 removed, so the system library is used only
//! if its version fits. Otherwise the sources that ship with `librocksdb-sys` are compiled.
//! `librocksdb-sys` cannot make this choice, so `.cargo/config.toml` has that crate only generate
//! the bindings, and this script does the linking.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// Usable versions of the system library, in pkg-config syntax. `scripts/deps` has the same range.
const VERSIONS: [&str; 2] = ["rocksdb >= 7.8", "rocksdb < 8"];

/// Libraries that distributions build RocksDB against. LZ4 comes from `lz4-sys`.
const COMPRESSION_LIBRARIES: [&str; 4] = ["snappy", "z", "bz2", "zstd"];

/// Number of translation units. Header parsing dominates, so the build is several times faster with
/// the 300 source files merged, as in RocksDB's own unity build.
const TRANSLATION_UNITS: usize = 6;

/// Tells Cargo which library to link, after compiling it if necessary.
pub fn link() {
    println!("cargo:rerun-if-env-changed=PKG_CONFIG_PATH");
    let is_static = cfg!(feature = "static-rocksdb");
    let system = system_library_dir().filter(|dir| !is_static || has_static_libraries(dir));
    let dir = match system {
        Some(dir) => {
            if is_static {
                link_statically("rocksdb");
                COMPRESSION_LIBRARIES.into_iter().for_each(link_statically);
            }
            dir
        }
        None => {
            link_statically("rocksdb");
            compile_bundled()
        }
    };
    println!("cargo:rustc-link-search=native={}", dir.display());
}

fn link_statically(name: &str) {
    println!("cargo:rustc-link-lib=static:-bundle={name}");
}

fn has_static_libraries(dir: &Path) -> bool {
    let mut names = COMPRESSION_LIBRARIES.into_iter().chain(["rocksdb"]);
    names.all(|name| dir.join(format!("lib{name}.a")).exists())
}

/// Returns the directory of the system's RocksDB, if it is usable for this build.
fn system_library_dir() -> Option<PathBuf> {
    if env::var_os("HOST") != env::var_os("TARGET") {
        return None;
    }
    let query = |args: &[&str]| {
        let output = Command::new("pkg-config").args(args).output().ok()?;
        let text = String::from_utf8(output.stdout).ok()?;
        output.status.success().then_some(text)
    };
    for constraint in VERSIONS {
        query(&["--exists", constraint])?;
    }
    let dir = query(&["--variable=libdir", "rocksdb"])?;
    Some(dir.trim().replace('"', "").into())
}

/// Compiles the bundled sources and returns the directory of `librocksdb.a`.
///
/// The archive is kept with the output of `librocksdb-sys`, which is specific to the RocksDB
/// version, target and profile. Changes to this package or its features then do not rebuild it.
fn compile_bundled() -> PathBuf {
    let cache_dir = path_from_env("DEP_ROCKSDB_OUT_DIR");
    let archive = cache_dir.join("librocksdb.a");
    if archive.exists() {
        return cache_dir;
    }
    let root = path_from_env("DEP_ROCKSDB_CARGO_MANIFEST_DIR");
    let build_dir = path_from_env("OUT_DIR").join("rocksdb");
    fs::create_dir_all(&build_dir).expect("writable OUT_DIR");

    let mut build = cc::Build::new();
    let list = fs::read_to_string(root.join("rocksdb_lib_sources.txt")).expect("source list");
    let includes: Vec<String> = list
        .split_whitespace()
        .filter(|file| *file != "util/build_version.cc")
        .map(|file| format!("#include \"{file}\"\n"))
        .collect();
    for (index, chunk) in includes
        .chunks(includes.len().div_ceil(TRANSLATION_UNITS))
        .enumerate()
    {
        let unit = build_dir.join(format!("unit{index}.cc"));
        fs::write(&unit, chunk.concat()).expect("writable OUT_DIR");
        build.file(unit);
    }
    for name in [
        "NDEBUG",
        "LZ4",
        "OS_LINUX",
        "ROCKSDB_PLATFORM_POSIX",
        "ROCKSDB_LIB_IO_POSIX",
    ] {
        build.define(name, "1");
    }
    let is_optimized = env::var("OPT_LEVEL").is_ok_and(|level| level != "0");
    build
        .file(root.join("build_version.cc"))
        .include(root.join("rocksdb"))
        .include(root.join("rocksdb/include"))
        .include(root.join("rocksdb/third-party/gtest-1.8.1/fused-src"))
        .include(path_from_env("DEP_LZ4_INCLUDE"))
        .cpp(true)
        .std("c++17")
        // Since GCC 13, other standard headers no longer include these.
        .flags(["-include", "cstdint", "-include", "system_error"])
        .flag("-w")
        .opt_level(if is_optimized { 2 } else { 0 })
        .debug(false)
        .cargo_metadata(false)
        .out_dir(&build_dir)
        .compile("rocksdb");
    fs::rename(build_dir.join("librocksdb.a"), archive).expect("writable target directory");
    fs::remove_dir_all(build_dir).expect("writable OUT_DIR");
    cache_dir
}

fn path_from_env(name: &str) -> PathBuf {
    let value = env::var_os(name).unwrap_or_else(|| panic!("cargo did not set {name}"));
    value.into()
}
