//! `swarm-db ls` and `swarm-db get`: the objects or records of one kind, listed or in full.

use std::io;
use std::ops::ControlFlow;

use anyhow::Context as _;

use super::{Outcome, continue_if};
use crate::directory::{Directory, ReadArgs};
use crate::hostnames::Hostnames;
use crate::print::{self, List};
use crate::records::{RAW_TABLE, pair_line, summarize};
use crate::redact::{object_json, raw_json};
use crate::resolve::{self, Matches, is_task_named};
use swarm_manager::api::ids::has_id_prefix;
use swarm_manager::api::types::Task;
use swarm_manager::cells;
use swarm_manager::note;
use swarm_manager::storage::inspect::{
    Index, Inspection, ObjectLine, Visitor, check_lookup, index_by_name, line,
};
use swarm_manager::storage::{AnyObject, RecordTable, StoreError, StoreObject as _, Table};

/// Columns of a list of objects.
const COLUMNS: [&str; 5] = ["ID", "NAME", "DETAIL", "VERSION", "UPDATED"];

/// The kind of row that a command lists or prints.
#[derive(Clone, Copy, PartialEq)]
pub enum Kind {
    Objects(Table),
    Records(RecordTable),
    /// The Engines that are paired with a `swarmd`.
    Pairs,
}

impl Kind {
    pub fn all() -> impl Iterator<Item = Kind> {
        let tables = Table::ALL.into_iter().map(Kind::Objects);
        let records = RecordTable::ALL.iter().copied().map(Kind::Records);
        tables.chain(records).chain([Kind::Pairs])
    }

    pub fn name(self) -> &'static str {
        match self {
            Kind::Objects(table) => table.name(),
            Kind::Records(table) => table.name(),
            Kind::Pairs => "pair",
        }
    }

    pub fn table(self) -> Table {
        match self {
            Kind::Objects(table) => table,
            Kind::Records(_) => RAW_TABLE,
            Kind::Pairs => Table::Node,
        }
    }

    /// Calls `visit` with each row that may be of this kind, in ID order.
    pub fn scan(self, inspection: &Inspection, visit: impl Visitor) -> Result<(), StoreError> {
        match self {
            Kind::Records(table) => inspection.each_record_row(table, visit),
            _ => inspection.each_object(self.table(), visit),
        }
    }

    /// Summarizes an object of [`Kind::table`], if it is of this kind.
    pub fn line(self, object: &AnyObject) -> Option<ObjectLine> {
        match self {
            Kind::Objects(_) => Some(line(object)),
            Kind::Records(table) => (RecordTable::of(object)? == table).then(|| summarize(object)),
            Kind::Pairs => pair_line(object),
        }
    }

    /// Returns the position in [`COLUMNS`] at which a table starts. The ID of a record only
    /// repeats its name, or is a hash of it.
    fn first_column(self) -> usize {
        usize::from(matches!(self, Kind::Records(_)))
    }

    pub fn columns(self) -> &'static [&'static str] {
        &COLUMNS[self.first_column()..]
    }

    pub fn cells(self, line: &ObjectLine, hostnames: &Hostnames) -> Vec<String> {
        let detail = match (self, hostnames.find_in(&line.name)) {
            // Both nodes of a pair have the same hostname.
            (Kind::Pairs, _) => line.detail.clone(),
            // The record of a node, such as a drain, keeps the node ID in its name, as `get` needs
            // it.
            (Kind::Records(_), Some(host)) if hostnames.find_in(&line.detail).is_none() => {
                format!("{host}: {}", hostnames.replace_ids(&line.detail))
            }
            _ => hostnames.replace_ids(&line.detail),
        };

        let mut cells = cells![line.id, line.name, detail, line.version, line.updated];
        cells.split_off(self.first_column())
    }
}

#[derive(clap::Args)]
pub struct CommonArgs {
    #[command(flatten)]
    read: ReadArgs,
    /// Table: cluster, config, network, node, secret, service, task, volume, awaited-volume,
    /// ca-history, cluster-versions, cluster-volume, credential-version, database-claim, drain,
    /// drain-status, engine-host, history, join-token, local-volume, move, network-keys, open-findings,
    /// removed-node, replaced-keys, restore, restored-node, root-key, schedule, shared-directories,
    /// updates, volume-device, volume-pin, volumes-with-options or pair. The tables resource and
    /// extension show how records are encoded
    #[arg(value_parser = parse_kind, value_name = "TABLE")]
    kind: Kind,
}

const LIST_EXAMPLES: &str = "\
Examples:
  swarm-db ls /var/lib/swarmd service --prefix web
  swarm-db ls /var/lib/swarmd task --index nodeid --value host2
  swarm-db ls /var/lib/swarmd task --index slot --value shop_web.3
  swarm-db ls /var/lib/swarmd task --index taskstate --value FAILED \\
    --format json
  swarm-db ls /var/lib/swarmd service --index custom --value team=shop
  swarm-db ls /var/lib/swarmd history --prefix service/web@
  swarm-db ls /var/lib/swarmd local-volume

Exit status: 0 if every selected row could be read, 2 if not, 1 if the directory
cannot be opened.";

#[derive(clap::Args)]
#[command(after_help = LIST_EXAMPLES)]
pub struct ListArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// Only the object with this ID, which may be shortened
    #[arg(long, conflicts_with_all = ["name", "prefix", "index"])]
    id: Option<String>,
    /// Only objects with this name
    #[arg(long, conflicts_with_all = ["prefix", "index"])]
    name: Option<String>,
    /// Only objects whose ID or name has this prefix
    #[arg(long, conflicts_with = "index")]
    prefix: Option<String>,
    /// Only objects in this index: name, custom, role, membership, kind, runtime, network, secret,
    /// config, slot, nodeid, desiredstate, taskstate, volumeattachment, volumegroup or driver
    #[arg(long)]
    index: Option<String>,
    /// Only objects that have this value in --index: for custom, a label as KEY=VALUE; for a node,
    /// service or other object, its name or ID
    #[arg(long, requires = "index")]
    value: Option<String>,
}

#[derive(clap::Args)]
pub struct GetArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// ID, short ID or name of the object. A slot such as shop_db.1 names its newest task
    object: String,
    /// Print secrets, keys and tokens too
    #[arg(long)]
    show_secrets: bool,
}

fn parse_kind(name: &str) -> Result<Kind, String> {
    Kind::all().find(|kind| kind.name() == name).ok_or_else(|| {
        let names: Vec<_> = Kind::all().map(Kind::name).collect();
        format!("unknown table {name}; expected one of {}", names.join(", "))
    })
}

impl CommonArgs {
    fn open(&self) -> anyhow::Result<Directory> {
        let inspection = self.read.open()?;
        inspection
            .check_database_open()
            .context("cannot read the database")?;
        inspection.warn_if_outdated();
        Ok(inspection)
    }
}

impl ListArgs {
    /// Returns the rows that the arguments other than `--prefix` select.
    fn selection(&self, inspection: &Inspection) -> anyhow::Result<Selection<'_>> {
        if let Some(id) = &self.id {
            return Ok(Selection::Id(id));
        }
        if let Some(name) = &self.name {
            return Ok(Selection::Name(name));
        }
        let Some(index) = &self.index else {
            return Ok(Selection::All);
        };

        let index = index_by_name(index)?;
        let Some(value) = &self.value else {
            return Ok(Selection::Index(index));
        };
        if index == Index::Custom
            && let Some((key, value)) = value.split_once('=')
        {
            return Ok(Selection::Label { key, value });
        }
        let values = resolve::index_values(inspection, self.common.kind.table(), index, value)?;
        Ok(Selection::Values(index, values))
    }
}

/// The rows to list.
enum Selection<'a> {
    All,
    Id(&'a str),
    Name(&'a str),
    Label {
        key: &'a str,
        value: &'a str,
    },
    /// All entries of an index.
    Index(Index),
    Values(Index, Vec<String>),
}

impl Selection<'_> {
    /// Calls `visit` with each selected row, and with each unreadable row that may be selected.
    fn visit(
        &self,
        inspection: &Inspection,
        kind: Kind,
        mut visit: impl Visitor,
    ) -> anyhow::Result<()> {
        let table = kind.table();
        let mut scan = |is_wanted: &dyn Fn(&AnyObject) -> bool| {
            kind.scan(inspection, |row| match row {
                Ok(object) if !is_wanted(&object) => ControlFlow::Continue(()),
                row => visit(row),
            })
        };

        match self {
            Selection::All => scan(&|_| true)?,
            Selection::Id(id) => match inspection.object(table, id).transpose() {
                Some(row) => _ = visit(row),
                None => scan(&|object| has_id_prefix(object.id(), id))?,
            },
            // The names of records are not indexed, nor are the short names of tasks.
            Selection::Name(name) => match kind {
                Kind::Objects(table) if table != Table::Task => {
                    inspection.each_named(table, name, visit)?
                }
                _ => scan(&|object| {
                    is_task_named(object, name)
                        || kind.line(object).is_some_and(|line| line.name == *name)
                })?,
            },
            Selection::Label { key, value } => scan(&|object| has_label(object, key, value))?,
            Selection::Index(index) => inspection.each_in_index(table, *index, None, visit)?,
            Selection::Values(index, values) => {
                for value in values {
                    inspection.each_in_index(table, *index, Some(value), &mut visit)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns whether an object has a label, or such an entry in SwarmKit's custom index, which Docker's
/// clients cannot set. A task also has the labels of its service.
fn has_label(object: &AnyObject, key: &str, value: &str) -> bool {
    let inherited = Task::from_any(object).map(|task| task.service_annotations());
    let mut sources = object.annotations().into_iter().chain(inherited);
    sources.any(|annotations| {
        let mut entries = annotations.indices.iter();
        annotations.labels.get(key).is_some_and(|it| it == value)
            || entries.any(|entry| entry.key == key && entry.val == value)
    })
}

/// Prints the list. Unreadable rows are reported and make the outcome `Corrupt`.
pub fn list(args: &ListArgs) -> anyhow::Result<Outcome> {
    let kind = args.common.kind;
    let prefix = args.prefix.as_deref().unwrap_or_default();
    if let Some(index) = &args.index {
        let index = index_by_name(index)?;
        check_lookup(kind.table(), index, args.value.as_deref())?;
    }

    let inspection = args.common.open()?;
    let selection = args.selection(&inspection)?;
    let hostnames = Hostnames::read(&inspection);
    let mut unreadable = 0u64;
    print::to_stdout(|out| {
        let mut list = List::new(out, args.common.read.format, kind.columns())?;

        // The scan's callback cannot fail, so it keeps a print error here and stops the scan.
        let mut print_result: io::Result<()> = Ok(());
        let scan_result = selection.visit(&inspection, kind, |object| {
            match object {
                Ok(object) => {
                    if let Some(line) = kind.line(&object)
                        && (line.id.starts_with(prefix) || line.name.starts_with(prefix))
                    {
                        print_result = list.add(&line, |line| kind.cells(line, &hostnames));
                    }
                }
                Err(error) => {
                    unreadable += 1;
                    note!("unreadable: {error}");
                }
            }
            continue_if(print_result.is_ok())
        });
        print_result?;
        list.end()?;
        scan_result
    })?;
    Ok(Outcome::from_intact(unreadable == 0))
}

/// Prints one object. An ambiguous reference is an error.
pub fn get(args: &GetArgs) -> anyhow::Result<Outcome> {
    let inspection = args.common.open()?;
    let object = find(&inspection, args.common.kind, &args.object)?;
    let json = match args.common.kind {
        Kind::Objects(_) => raw_json(&object, args.show_secrets)?,
        _ => object_json(&object, args.show_secrets)?,
    };
    print::document(args.common.read.format, &json)?;
    Ok(Outcome::Success)
}

/// Finds an object as [`resolve::object`] does, or a record by its ID or name.
fn find(inspection: &Inspection, kind: Kind, reference: &str) -> anyhow::Result<AnyObject> {
    let mut matches = Matches::default();
    let by_id = match kind {
        Kind::Objects(table) => return resolve::object(inspection, table, reference),
        Kind::Pairs => Some(resolve::host(inspection, reference)?),
        Kind::Records(_) => inspection.object(kind.table(), reference)?,
    };
    if let Some(object) = by_id.filter(|object| kind.line(object).is_some()) {
        return Ok(object);
    }

    Selection::Name(reference).visit(inspection, kind, |row| matches.add(row))?;
    matches.single(kind.name(), reference)
}
