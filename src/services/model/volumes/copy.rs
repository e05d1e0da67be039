//! The in-memory form of a stored [`VolumeCopy`], with enums in place of its flags.

use crate::api::admin::VolumeCopy;

/// The data that one service has written to a volume on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DataCopy {
    pub service: String,
    pub node_id: String,
    /// The names of the node and of the service's stack, which are kept after their removal.
    pub hostname: String,
    pub stack: String,
    /// Whether the service was a one-off command.
    pub is_one_off: bool,
    pub role: Role,
    pub since: Since,
    pub first_task: Option<FirstTask>,
}

/// The way in which a node's copy of a volume affects where the replica is scheduled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Role {
    /// The node on which a replica that is not stateful last ran. The scheduler chooses that node
    /// over an equally good one, so that a cache stays warm.
    #[default]
    Hint,
    Home,
    /// The node to which an operator has moved the replica with a constraint, while that move is
    /// unconfirmed. The operator may have forgotten to copy the data, so a rollback undoes the
    /// move. It is confirmed when a task ends there after outlasting the monitor period.
    TentativeHome,
    /// Data that the replica has left behind without an operator asking for the move, as under the
    /// affinity `prefer` when the node was down. Doctor reports it.
    Left,
    /// Data that the replica has left behind because an operator constrained it to another node, or
    /// replaced the node.
    LeftByPin,
    /// Data that `swarmctl service move` has copied to another node. No pin leads back to it.
    LeftByMove,
}

/// The time at which a node's copy of a volume became the one in use. Earlier times sort first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Since {
    /// Version 0.2 recorded the copy, and no task has used it since.
    #[default]
    Retired,
    /// The volume was already in use on the node when that was first recorded. This counts as
    /// earlier than any constraint with which an operator has moved the service.
    Unknown,
    /// The store version at which this node's copy of the volume became the one in use.
    Version(u64),
}

/// The task that made a copy the current one. If that task never starts, as with a mistyped
/// command, it has written nothing, and the previous copy becomes current again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct FirstTask {
    pub id: String,
    /// Whether the node already had data in the volume before this task.
    pub has_older_data: bool,
}

impl DataCopy {
    pub(crate) fn is_hint(&self) -> bool {
        self.role == Role::Hint
    }

    /// Returns true if an operator has asked the replica to leave this copy.
    pub(super) fn is_left_on_request(&self) -> bool {
        matches!(self.role, Role::LeftByPin | Role::LeftByMove)
    }
}

/// Returns the current one of a service's copies, if it ties its replica to a node.
pub(crate) fn home_of(copies: &[DataCopy]) -> Option<&DataCopy> {
    copies.first().filter(|copy| !copy.is_hint())
}

impl VolumeCopy {
    /// Returns true if this is the current copy of its service, and ties the replica to its node.
    pub fn is_home(&self) -> bool {
        !self.left_behind && !self.is_hint
    }
}

impl From<VolumeCopy> for DataCopy {
    fn from(stored: VolumeCopy) -> DataCopy {
        let role = if stored.is_hint {
            Role::Hint
        } else if stored.left_by_pin && stored.left_by_move {
            Role::LeftByMove
        } else if stored.left_by_pin {
            Role::LeftByPin
        } else if stored.left_behind {
            Role::Left
        } else if stored.is_tentative {
            Role::TentativeHome
        } else {
            Role::Home
        };
        let first_task = FirstTask {
            id: stored.first_task_id,
            has_older_data: stored.has_older_data,
        };

        DataCopy {
            service: stored.service,
            node_id: stored.node_id,
            hostname: stored.hostname,
            stack: stored.stack,
            is_one_off: stored.is_one_off,
            role,
            since: match stored.since {
                0 => Since::Retired,
                1 => Since::Unknown,
                version => Since::Version(version),
            },
            first_task: Some(first_task).filter(|task| !task.id.is_empty()),
        }
    }
}

impl From<DataCopy> for VolumeCopy {
    fn from(copy: DataCopy) -> VolumeCopy {
        let left_by_pin = copy.is_left_on_request();
        let first_task = copy.first_task.unwrap_or_default();
        VolumeCopy {
            service: copy.service,
            node_id: copy.node_id,
            hostname: copy.hostname,
            stack: copy.stack,
            is_one_off: copy.is_one_off,
            is_hint: copy.role == Role::Hint,
            is_tentative: copy.role == Role::TentativeHome,
            left_behind: left_by_pin || copy.role == Role::Left,
            left_by_pin,
            left_by_move: copy.role == Role::LeftByMove,
            since: match copy.since {
                Since::Retired => 0,
                Since::Unknown => 1,
                Since::Version(version) => version.max(1),
            },
            first_task_id: first_task.id,
            has_older_data: first_task.has_older_data,
        }
    }
}
