// A C entry point for RocksDB's verification of one SST file. RocksDB's own C API verifies only a
// whole open database, stops at the first corrupt file, and trusts the indexes in its block cache.

#include <cstdio>

#include "rocksdb/convenience.h"

// Writes the resulting status, which is "OK" for an intact file, to `status` as a C string of at
// most `capacity` bytes.
extern "C" void swarm_verify_table(const char* path, char* status, size_t capacity) noexcept {
  auto result = rocksdb::VerifySstFileChecksum(rocksdb::Options(), rocksdb::EnvOptions(), path);
  std::snprintf(status, capacity, "%s", result.ToString().c_str());
}
