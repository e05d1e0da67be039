//! The tables of *records*: the replicated state for which SwarmKit has no kind of object.
//!
//! `schema` declares each table with its key and its queries. Views, transactions and events have
//! the same operations for records as for objects:
//!
//! ```text
//! let drain = view.get_record::<NodeDrain>(node_id)?;
//! let volumes = view.find_records(Query::volumes_of("db"))?;
//! tx.put_record(&rotation, ())?;
//! let (before, after) = change.records::<VolumePin>();
//! ```
//!
//! `encoding` stores a record as the payload of a SwarmKit `Resource`, so that Docker Engine
//! managers replicate it during a migration. Code outside the store does not see that encoding.
//!
//! # Records that cannot be decoded
//!
//! Reads and events leave such a record out, because an error would stop a control loop for all
//! other objects too. A write over it fails if the table [is irreplaceable], and is logged as an
//! error otherwise. `swarm-db verify --index` reports the record.
//!
//! [is irreplaceable]: RecordTable::is_irreplaceable

pub(super) mod encoding;
mod schema;

pub use encoding::{Stored, decode_dynamic, is_internal, table_name};
pub use schema::{Query, Record, RecordTable};
pub(crate) use schema::{hashed_id, is_reserved};
