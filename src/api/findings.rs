//! The severity of doctor's findings, and the layout of their remedies.

use strum_macros::{Display, EnumString};

use super::admin::Finding;

/// The urgency of a finding, lowest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display, EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum Severity {
    /// No problem by itself. Only doctor shows notes, and they do not change its exit code.
    Note,
    Warning,
    Critical,
}

impl Finding {
    /// Returns the severity. A severity that only a later version knows counts as a warning.
    pub fn severity(&self) -> Severity {
        self.severity.parse().unwrap_or(Severity::Warning)
    }
}

/// Formats the remedies of which the operator chooses one. Each begins a new, indented line.
pub fn format_remedies(remedies: impl Iterator<Item = String>) -> String {
    let labels = std::iter::once("Fix:").chain(std::iter::repeat(" or:"));
    labels
        .zip(remedies)
        .map(|(label, remedy)| format!("\n  {label} {remedy}"))
        .collect()
}
