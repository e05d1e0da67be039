//! The tables of the store, one for each kind of object.

/// A table, numbered in SwarmKit's registration order. The number is the first byte of every row
/// and index key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum Table {
    Cluster = 1,
    Config = 2,
    Extension = 3,
    Network = 4,
    Node = 5,
    Resource = 6,
    Secret = 7,
    Service = 8,
    Task = 9,
    Volume = 10,
}

impl Table {
    /// All tables in registration order.
    pub const ALL: [Table; 10] = [
        Table::Cluster,
        Table::Config,
        Table::Extension,
        Table::Network,
        Table::Node,
        Table::Resource,
        Table::Secret,
        Table::Service,
        Table::Task,
        Table::Volume,
    ];

    /// Returns the name used by the Watch API and the tools.
    pub fn name(self) -> &'static str {
        self.into()
    }

    pub fn from_name(name: &str) -> Option<Table> {
        Table::ALL.into_iter().find(|table| table.name() == name)
    }

    /// Returns whether the tables of [records](crate::storage::records) are encoded in this one.
    pub fn encodes_records(self) -> bool {
        matches!(self, Table::Resource | Table::Extension)
    }

    /// Returns whether names are unique within the table, ignoring case. Nodes are named by
    /// hostname, which may collide, and task names are not indexed.
    pub(crate) fn has_unique_names(self) -> bool {
        !matches!(self, Table::Node | Table::Task)
    }
}
