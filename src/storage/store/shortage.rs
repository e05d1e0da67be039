//! The writes that a leader accepts while its disk is nearly full.
//!
//! A single server fills its disk sooner or later, and its containers must still be restarted. The
//! last free space is therefore given up in two steps:
//!
//! 1. The *reserve* keeps the cluster running. Below it, clients cannot create objects, but they
//!    can update services, and the leader replaces tasks as usual.
//! 2. The *floor* lets an operator make room. Below it, no task is created either, so that a crash
//!    loop cannot use up the space that `docker service rm` needs. The leader's other writes go on:
//!    they concern the nodes and tasks that exist, and no container stops without them.

use crate::storage::ProposeError;
use crate::storage::dir::space::Unit;

/// Room for some thousand changes of tasks, in the raft log and in the database.
const FLOOR_MIB: u64 = 8;

/// The state of a disk with less free space than the reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shortage {
    pub free_mib: u64,
    /// The free space at which the shortage ends.
    pub resume_mib: u64,
    /// The resource that is short. Both figures count an inode as 1 MiB.
    pub unit: Unit,
}

impl Shortage {
    pub(crate) fn is_below_floor(self) -> bool {
        self.free_mib < FLOOR_MIB
    }

    /// Returns the error of a write that the shortage rules out.
    pub(crate) fn refusal(self) -> ProposeError {
        let unit = self.unit;
        let limit = if self.is_below_floor() {
            format!(
                "until it has {FLOOR_MIB} {unit} no task is created, and services can only be \
                 removed, stopped or scaled down"
            )
        } else {
            format!("new objects need {} {unit}", self.resume_mib)
        };
        ProposeError::DiskFull(format!(
            "the manager's state directory has {} {unit} free, and {limit}; {} there, or \
             remove unused objects and run `swarmctl cluster update --history-size 1m`",
            self.free_mib,
            unit.remedy()
        ))
    }
}
