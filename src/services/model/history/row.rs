//! The kinds of rows in the history. All of them are stored as a [`HistoryRecord`].

use crate::api::admin::HistoryRecord;
use crate::api::naming::HISTORY_ID_PREFIX;
use crate::storage::Query;

/// The ID of the row that marks how far back the history of all stacks is complete.
pub(crate) const HORIZON_ID: &str = "history/horizon";

/// A key range of the history table. Each kind of row has its own range.
#[derive(Clone, Copy)]
pub(crate) enum Part {
    Changes,
    Data,
    StackHorizons,
}

impl Part {
    /// Returns the prefix that all keys in this range of the history table have.
    pub(crate) fn prefix(self) -> String {
        [HISTORY_ID_PREFIX, self.directory()].concat()
    }

    /// Returns a query for all rows in this key range of the history table.
    pub(crate) fn query(self) -> Query<HistoryRecord> {
        Query::history(self.prefix())
    }

    fn directory(self) -> &'static str {
        match self {
            Part::Changes => "o/",
            Part::Data => "d/",
            Part::StackHorizons => "h/",
        }
    }

    fn contains(self, id: &str) -> bool {
        id.strip_prefix(HISTORY_ID_PREFIX)
            .is_some_and(|rest| rest.starts_with(self.directory()))
    }
}

/// The operation that a history record describes, such as a creation or a rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum_macros::Display, strum_macros::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum Verb {
    Create,
    Update,
    Scale,
    Force,
    /// A change of only the registry credentials.
    Renew,
    Stop,
    Start,
    Rollback,
    Remove,
    /// The state of an object before its first recorded change.
    Existing,
    Purge,
    /// An operation that a later version of the manager recorded, and this version does not know.
    Unknown,
}

impl Verb {
    pub(crate) fn of(record: &HistoryRecord) -> Verb {
        record.verb.parse().unwrap_or(Verb::Unknown)
    }

    /// Returns whether the spec after such a change follows from the preceding one, and is
    /// therefore not stored.
    pub(crate) fn has_derived_spec(self) -> bool {
        matches!(
            self,
            Verb::Scale | Verb::Force | Verb::Renew | Verb::Stop | Verb::Start
        )
    }
}

/// A row of the history table, classified by its key.
pub enum Row {
    Change(Verb, HistoryRecord),
    /// A deleted secret or config with its data, or the registry credentials of a deleted service.
    Data(HistoryRecord),
    /// The `index` and `time` of the newest deleted change. Earlier states of its `stack`, or of
    /// all stacks if it names none, cannot be reconstructed.
    Horizon(HistoryRecord),
}

impl Row {
    /// Determines the kind of a history row from its key. Returns `None` for an unknown key prefix.
    pub fn new(id: &str, record: HistoryRecord) -> Option<Row> {
        if Part::Changes.contains(id) {
            Some(Row::Change(Verb::of(&record), record))
        } else if Part::Data.contains(id) {
            Some(Row::Data(record))
        } else if Part::StackHorizons.contains(id) || id == HORIZON_ID {
            Some(Row::Horizon(record))
        } else {
            None
        }
    }

    /// Returns the stored history record, whatever the kind of row.
    pub fn record(&self) -> &HistoryRecord {
        match self {
            Row::Change(_, record) | Row::Data(record) | Row::Horizon(record) => record,
        }
    }
}
