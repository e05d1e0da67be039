//! `swarm-db ls` and `swarm-db get`: the objects of one table, listed or in full.

use std::io;
use std::ops::ControlFlow;

use anyhow::{Context as _, bail};

use super::{Outcome, continue_if};
use crate::directory::{Directory, ReadArgs};
use crate::print::{self, List};
use crate::redact::object_json;
use swarm_manager::cells;
use swarm_manager::storage::inspect::{Inspection, ObjectLine, check_lookup, index_by_name, line};
use swarm_manager::storage::{AnyObject, StoreError, Table};

/// Columns of a list of objects.
pub const COLUMNS: [&str; 5] = ["ID", "NAME", "DETAIL", "VERSION", "UPDATED"];

#[derive(clap::Args)]
pub struct CommonArgs {
    #[command(flatten)]
    read: ReadArgs,
    /// Table: cluster, config, extension, network, node, resource, secret, service, task or volume
    #[arg(value_parser = parse_table)]
    table: Table,
}

const LIST_EXAMPLES: &str = "\
Examples:
  swarm-db ls /var/lib/swarmd service --prefix web
  swarm-db ls /var/lib/swarmd task --index nodeid --value 8hv1pmogexqz5lpu3whxqv1kn
  swarm-db ls /var/lib/swarmd task --index slot --value SERVICE-ID/3
  swarm-db ls /var/lib/swarmd task --index taskstate --value FAILED --format json
  swarm-db ls /var/lib/swarmd service --index custom --value team=shop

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

fn parse_table(name: &str) -> Result<Table, String> {
    Table::from_name(name).ok_or_else(|| {
        let names: Vec<_> = Table::ALL.iter().map(|table| table.name()).collect();
        format!("unknown table {name}; expected one of {}", names.join(", "))
    })
}

impl CommonArgs {
    fn open(&self) -> anyhow::Result<Directory> {
        let inspection = self.read.open()?;
        inspection
            .check_database_open()
            .context("cannot read the database")?;
        Ok(inspection)
    }
}

pub fn cells(line: &ObjectLine) -> Vec<String> {
    cells![line.id, line.name, line.detail, line.version, line.updated]
}

impl ListArgs {
    /// Calls `visit` with each selected object.
    fn for_each_selected(
        &self,
        inspection: &Inspection,
        mut visit: impl FnMut(Result<AnyObject, StoreError>) -> ControlFlow<()>,
    ) -> anyhow::Result<()> {
        let table = self.common.table;
        if let Some(id) = &self.id {
            if let Some(object) = inspection.object(table, id).transpose() {
                let _ = visit(object);
            }
        } else if let Some(name) = &self.name {
            inspection.each_named(table, name, visit)?;
        } else if let Some(index) = &self.index {
            let index = index_by_name(index)?;
            inspection.each_in_index(table, index, self.value.as_deref(), visit)?;
        } else {
            let prefix = self.prefix.as_deref().unwrap_or_default();
            inspection.each_object(table, |object| match object {
                Ok(object) if !has_prefix(&object, prefix) => ControlFlow::Continue(()),
                other => visit(other),
            })?;
        }
        Ok(())
    }
}

fn has_prefix(object: &AnyObject, prefix: &str) -> bool {
    let name = object.name().unwrap_or_default();
    object.id().starts_with(prefix) || name.starts_with(prefix)
}

/// Prints the list. Unreadable rows are reported and make the outcome `Corrupt`.
pub fn list(args: &ListArgs) -> anyhow::Result<Outcome> {
    if let Some(index) = &args.index {
        let index = index_by_name(index)?;
        check_lookup(args.common.table, index, args.value.as_deref())?;
    }
    let inspection = args.common.open()?;
    let mut unreadable = 0u64;
    print::to_stdout(|out| {
        let mut list = List::new(out, args.common.read.format, &COLUMNS)?;
        let mut print_result: io::Result<()> = Ok(());
        let scan_result = args.for_each_selected(&inspection, |object| {
            match object {
                Ok(object) => print_result = list.add(&line(&object), cells),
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
    let object = find(&inspection, args.common.table, &args.object)?;
    let json = object_json(&object, args.show_secrets)?;
    print::document(args.common.read.format, &json)?;
    Ok(Outcome::Success)
}

fn find(inspection: &Inspection, table: Table, name_or_id: &str) -> anyhow::Result<AnyObject> {
    if let Some(object) = inspection.object(table, name_or_id)? {
        return Ok(object);
    }
    let (mut last_match, mut match_count, mut read_error) = (None, 0u64, None);
    inspection.each_named(table, name_or_id, |object| {
        match_count += 1;
        match object {
            Ok(object) => last_match = Some(object),
            Err(error) => read_error = Some(error),
        }
        ControlFlow::Continue(())
    })?;
    match (last_match, read_error) {
        (Some(object), None) if match_count == 1 => Ok(object),
        (None, Some(error)) => bail!("{} {name_or_id} cannot be read: {error}", table.name()),
        (Some(_), _) => bail!(
            "{match_count} {} objects are named {name_or_id}; use an ID from `swarm-db ls`",
            table.name()
        ),
        (None, None) => bail!(
            "{} {name_or_id} not found; list objects with `swarm-db ls`",
            table.name()
        ),
    }
}
