//! `swarm-db verify --index`, which checks the indexes and decodes what the objects contain.

use std::fmt::Write as _;
use std::ops::ControlFlow;

use serde_json::{Map, Value, json};

use swarm_manager::services::model::facts::unreadable_labels;
use swarm_manager::storage::inspect::Inspection;
use swarm_manager::storage::inspect::check::{FaultKind, Report};
use swarm_manager::storage::{AnyObject, StoreError, Table, records};

/// Checks the indexes, the records and the labels of tasks. The store itself checks only the
/// indexes, because data from a later version must not fail a backup or a salvage.
pub fn check(inspection: &Inspection) -> Result<Report, StoreError> {
    let mut report = inspection.check()?;

    inspection.each_object(crate::records::RAW_TABLE, |row| {
        if let Ok(row) = row
            && let Some(Err(reason)) = records::decode_dynamic(&row)
        {
            let place = format!("{} record", records::table_name(&row));
            report.add(row.table(), row.id(), &place, FaultKind::Unreadable(reason));
        }
        ControlFlow::Continue(())
    })?;

    inspection.each_object(Table::Task, |row| {
        if let Ok(AnyObject::Task(task)) = &row {
            for label in unreadable_labels(task) {
                let kind = FaultKind::Unreadable("unknown name or value".to_owned());
                report.add(Table::Task, &task.id, &format!("label {label}"), kind);
            }
        }
        ControlFlow::Continue(())
    })?;
    Ok(report)
}

pub fn json(report: &Report) -> Value {
    let objects =
        Table::ALL.map(|table| (table.name().to_owned(), report.objects.of(table).into()));
    let faults = report.faults.iter().map(|fault| {
        json!({
            "table": fault.table.name(),
            "id": fault.id,
            // The name of the index or record that disagrees with the object.
            "place": fault.place,
            "text": fault.to_string(),
        })
    });

    json!({
        "clean": report.is_clean(),
        "objects": Map::from_iter(objects),
        "index_entries": report.index_entries,
        "fault_count": report.fault_count,
        "faults": faults.collect::<Vec<_>>(),
    })
}

pub fn text(report: &Report) -> String {
    let objects = report.objects.total();
    let entries = report.index_entries;
    let mut text = format!("{objects} objects, {entries} index entries\n");
    for fault in &report.faults {
        let _ = writeln!(text, "{fault}");
    }

    let listed = report.faults.len() as u64;
    let _ = match (report.fault_count, report.fault_count - listed) {
        (0, _) => writeln!(text, "indexes are consistent"),
        (faults, 0) => writeln!(text, "{faults} faults"),
        (faults, more) => writeln!(text, "{faults} faults, {more} of them not listed"),
    };
    text
}
