//! The recovery commands that messages advise, spelled out for this host.

use std::path::Path;

/// The state directory of a packaged host.
pub const PACKAGED_DIR: &str = "/var/lib/swarmd";
/// A link that `swarmd-pair enable` creates.
const PAIRING_DROP_IN: &str = "/etc/systemd/system/swarmd.service.d/swarmd-pair.conf";

/// A recovery step that needs the path of the state directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy<'a> {
    /// Give up the raft data and join again, through the manager at this address if one is given.
    Rejoin(Option<&'a str>),
    /// Rebuild the last copy of the state from its readable parts.
    Salvage,
    /// Start a restored or salvaged state directory as a new cluster.
    StartRestored,
    /// Like `StartRestored`, for a paired manager's state on a host that may not be paired yet.
    StartRestoredPair,
}

impl Remedy<'_> {
    /// Returns the instruction for the node in `dir`.
    pub fn advice(self, dir: &Path) -> String {
        self.advice_for(dir, is_systemd_unit(dir))
    }

    /// Returns the instruction, given the result of [`is_systemd_unit`] in the node's process.
    pub(crate) fn advice_for(self, dir: &Path, is_unit: bool) -> String {
        let dir = shell_word(&dir.to_string_lossy());
        match self {
            Remedy::Rejoin(addr) => {
                let flag = addr.map(|addr| format!(" --join-addr {}", shell_word(addr)));
                let rejoin = format!("swarm-db rejoin {dir}{}", flag.unwrap_or_default());
                if is_unit {
                    format!("run `systemctl stop swarmd && {rejoin} && systemctl start swarmd`")
                } else {
                    format!("with swarmd stopped, run `{rejoin}`, then start swarmd again")
                }
            }
            Remedy::Salvage => {
                let stop = if is_unit {
                    "systemctl stop swarmd && "
                } else {
                    ""
                };
                format!("if no other manager is left, run `{stop}swarm-db salvage {dir}`")
            }
            Remedy::StartRestoredPair if is_unit && !Path::new(PAIRING_DROP_IN).exists() => {
                "run `swarmd-pair enable && swarmctl cluster recover`".to_owned()
            }
            Remedy::StartRestored | Remedy::StartRestoredPair if is_unit => {
                "run `systemctl start swarmd && swarmctl cluster recover`".to_owned()
            }
            Remedy::StartRestored | Remedy::StartRestoredPair => format!(
                "run `swarmd --state-dir {dir} --force-new-cluster` with its usual flags, since \
                 the systemd unit does not run this directory; then run `swarmctl cluster resume`"
            ),
        }
    }
}

/// Returns whether systemd runs the node in `dir`: it has started this process, or `dir` is the
/// unit's directory on a host that was booted with systemd.
pub(crate) fn is_systemd_unit(dir: &Path) -> bool {
    let is_packaged = dir == Path::new(PACKAGED_DIR) && Path::new("/run/systemd/system").exists();
    is_packaged || std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Quotes `text` for a shell, if it needs that.
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.,:/@%+=".contains(c);
    if text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_works_in_a_shell() {
        assert_eq!(
            Remedy::Rejoin(Some("[::1]:2377")).advice_for(Path::new("/it's here"), true),
            "run `systemctl stop swarmd && swarm-db rejoin '/it'\\''s here' --join-addr \
             '[::1]:2377' && systemctl start swarmd`"
        );
    }
}
