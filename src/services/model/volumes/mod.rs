//! Volume affinity: a stateful task starts only on its *home*, the node that holds the data of its
//! local volumes. On any other node the Engine would create an empty volume of the same name, and
//! a database would initialize it and accept writes. A directory of the host counts as such a volume.
//! `docs/design/volumes.md` has the rules, each with an example.
//!
//! The data that one service has written to a volume on one node is a *copy*. For a task that is
//! not stateful, such as one of three web servers with a cache, the node of the current copy is
//! only a *hint*, which breaks ties between nodes. The scheduler *adopts* a task that runs without
//! a record, as after a migration, by recording the task's node.
//!
//! - [`class`]: the classification of a spec's mounts, and the recognition of databases.
//! - [`spec`]: the local volumes of one replica, and the settings of its service.
//! - [`shares`]: the host directories that all nodes have.
//! - [`claims`]: the rule that a database has its files to itself.
//! - `stored`, `copy`, `pin`: the records.
//! - `decision`: the pure function that says where a task may run.
//! - `tasks`: the checks and edits that accompany a task's changes, in their transactions.
//! - `homes`: an in-memory index of the records and tasks, for the scheduler and for reports.
//! - `loader`: the part of that index which a report needs.
//! - `awaited`: the volumes whose data must be confirmed on a host that stands in for another.
//! - `moves`: the tasks that wait while data is copied to another node.
//! - `options`: the guard against a driver or options that an Engine ignores.
//! - `diagnosis`: the texts and remedies for a task that is separated from its data.
//! - `maintenance`: background maintenance of the records, which the scheduler runs.

pub(crate) mod awaited;
pub mod claims;
pub mod class;
pub(crate) mod copy;
pub(crate) mod decision;
pub(crate) mod diagnosis;
pub(crate) mod homes;
pub(crate) mod loader;
pub(crate) mod maintenance;
pub(crate) mod moves;
pub(crate) mod options;
pub(crate) mod pin;
pub mod shares;
pub mod spec;
pub(crate) mod stored;
pub(crate) mod tasks;
