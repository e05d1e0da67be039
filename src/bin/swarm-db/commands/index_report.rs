//! The output of `swarm-db verify --index`, which checks the indexes against the objects.

use std::fmt::Write as _;

use serde_json::{Map, Value, json};

use swarm_manager::storage::Table;
use swarm_manager::storage::inspect::check::Report;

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
    let (objects, entries) = (report.objects.total(), report.index_entries);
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
