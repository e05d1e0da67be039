//! `swarm-db ls` and `swarm-db get`: the objects or records of one kind, listed or in full.

use std::io;
use std::ops::ControlFlow;

use anyhow::{Context as _, bail};

use super::{Outcome, continue_if};
use crate::directory::{Directory, ReadArgs};
use crate::hostnames::Hostnames;
use crate::print::{self, List};
use crate::records::{RAW_TABLE, pair_line, summarize};
use crate::redact::{object_json, raw_json};
use swarm_manager::cells;
use swarm_manager::storage::inspect::{
    Inspection, ObjectLine, Visitor, check_lookup, index_by_name, line,
};
use swarm_manager::storage::{AnyObject, RecordTable, StoreError, Table};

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
    /// ca-history, cluster-versions, cluster-volume, credential-version, drain, drain-status,
    /// history, join-token, local-volume, network-keys, open-findings, removed-node, replaced-keys,
    /// restore, restored-node, root-key, schedule, updates, volume-pin, volumes-with-options or
    /// pair. The tables resource and extension show how records are encoded
    #[arg(value_parser = parse_kind, value_name = "TABLE")]
    kind: Kind,
}

const LIST_EXAMPLES: &str = "\
Examples:
  swarm-db ls /var/lib/swarmd service --prefix web
  swarm-db ls /var/lib/swarmd task --index nodeid --value 8hv1pmogexqz5lpu3whxqv1kn
  swarm-db ls /var/lib/swarmd task --index slot --value SERVICE-ID/3
  swarm-db ls /var/lib/swarmd task --index taskstate --value FAILED --format json
  swarm-db ls /var/lib/swarmd service --index custom --value team=shop
  swarm-db ls /var/lib/swarmd history --prefix service/web@
  swarm-db ls /var/lib/swarmd local-volume

Exit status: 0 if every selected row could be read, 2 if not, 1 if the directory cannot be opened.";

#[derive(clap::Args)]
#[command(after_help = LIST_EXAMPLES)]
pub struct ListArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// Only the object with this ID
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
    /// Only objects that have this value in --index
    #[arg(long, requires = "index")]
    value: Option<String>,
}

#[derive(clap::Args)]
pub struct GetArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// ID or name of the object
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
    /// Calls `visit` with each object that the arguments other than `--prefix` select.
    fn for_each_selected(
        &self,
        inspection: &Inspection,
        mut visit: impl Visitor,
    ) -> anyhow::Result<()> {
        let table = self.common.kind.table();
        if let Some(id) = &self.id {
            if let Some(object) = inspection.object(table, id).transpose() {
                let _ = visit(object);
            }
        } else if let Some(name) = &self.name {
            each_named(inspection, self.common.kind, name, visit)?;
        } else if let Some(index) = &self.index {
            let index = index_by_name(index)?;
            inspection.each_in_index(table, index, self.value.as_deref(), visit)?;
        } else {
            self.common.kind.scan(inspection, visit)?;
        }
        Ok(())
    }
}

/// Calls `visit` with each object that has a name. The names of records are not indexed.
fn each_named(
    inspection: &Inspection,
    kind: Kind,
    name: &str,
    mut visit: impl Visitor,
) -> anyhow::Result<()> {
    let has_name = |object: &AnyObject| kind.line(object).is_some_and(|line| line.name == name);
    match kind {
        Kind::Objects(table) => inspection.each_named(table, name, visit)?,
        _ => kind.scan(inspection, |object| match object {
            Ok(object) if !has_name(&object) => ControlFlow::Continue(()),
            other => visit(other),
        })?,
    }
    Ok(())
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
    let hostnames = Hostnames::read(&inspection);
    let mut unreadable = 0u64;
    print::to_stdout(|out| {
        let mut list = List::new(out, args.common.read.format, kind.columns())?;

        // The scan's callback cannot fail, so it keeps a print error here and stops the scan.
        let mut print_result: io::Result<()> = Ok(());
        let scan_result = args.for_each_selected(&inspection, |object| {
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
                    eprintln!("unreadable: {error}");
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

/// Prints one object. An ID takes precedence over a name; an ambiguous name is an error.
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

/// Finds an object by its ID, or else by a name that no other object has.
fn find(inspection: &Inspection, kind: Kind, name_or_id: &str) -> anyhow::Result<AnyObject> {
    if let Some(object) = inspection.object(kind.table(), name_or_id)?
        && kind.line(&object).is_some()
    {
        return Ok(object);
    }

    let mut last_match = None;
    let mut match_count = 0u64;
    let mut read_error = None;
    each_named(inspection, kind, name_or_id, |object| {
        // Objects are found through the name index, so even an unreadable row is a match. Records
        // are found by a scan, where an unreadable row may have any name.
        if object.is_ok() || matches!(kind, Kind::Objects(_)) {
            match_count += 1;
        }
        match object {
            Ok(object) => last_match = Some(object),
            Err(error) => read_error = Some(error),
        }
        ControlFlow::Continue(())
    })?;

    match (last_match, read_error) {
        (Some(object), _) if match_count == 1 => Ok(object),
        (None, Some(error)) => bail!("{} {name_or_id} cannot be read: {error}", kind.name()),
        (Some(_), _) => bail!(
            "{match_count} {} objects are named {name_or_id}; use an ID from `swarm-db ls`",
            kind.name()
        ),
        (None, None) => bail!(
            "{} {name_or_id} not found; list objects with `swarm-db ls`",
            kind.name()
        ),
    }
}
