//! The question before a drain takes replicas down.

use std::io::IsTerminal as _;

use anyhow::ensure;

use crate::prompt::ask;

/// Returns true if an operator can see and answer a question.
pub fn can_ask() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Fails unless the operator accepts the outage.
pub fn confirm() -> anyhow::Result<()> {
    ensure!(ask("Drain the node?")?, "cancelled; nothing was changed");
    Ok(())
}
