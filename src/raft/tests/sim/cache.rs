//! The entry cache of [`LogView`], on a simulated disk.

use raft::eraftpb::{Entry, HardState};

use super::disk::Disk;
use crate::raft::storage::LogView;
use crate::storage::Membership;

#[test]
fn only_applied_and_replicated_entries_leave_the_cache() {
    for (applied, replicated, first_cached) in [(4, 0, 1), (4, 2, 2), (2, 4, 2), (4, 4, 4)] {
        let disk = Disk::default();
        let mut log = LogView::new(disk.clone(), 0, &Membership::default());
        let entries = [1, 2, 3, 4].map(|index| Entry {
            index,
            term: 1,
            ..Entry::default()
        });
        log.append(&entries, &HardState::default()).unwrap();
        log.set_applied(applied);
        log.evict_replicated(replicated);
        for index in 1..=4 {
            assert!(log.entry(index).is_some());
            disk.lock().data.corrupt_index = Some(index);
            let is_cached = log.entry(index).is_some();
            assert_eq!(is_cached, index >= first_cached, "entry {index}");
        }
    }
}
