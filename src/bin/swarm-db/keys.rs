//! Read-only access to a stopped node's data keys (DEKs), which encrypt its raft log and store.
//!
//! They are kept in the PEM headers of the node's TLS key file. With autolock, the unlock key
//! encrypts them in turn; it is then the key encryption key (KEK).

use anyhow::{Context as _, bail, ensure};
use zeroize::Zeroizing;

use swarm_manager::identity::{DekHeaders, Kek, KeyFile, ParsedKeyFile, UnlockKey};
use swarm_manager::storage::crypto::seal::DekRing;
use swarm_manager::storage::dir::state_dir::StateDir;

/// The data keys of a stopped node.
pub struct NodeKeys {
    pub ring: DekRing,
    /// Whether an unlock key was needed.
    pub locked: bool,
}

/// Loads the data keys of a state directory, trying each of the unlock `keys`.
pub fn node_keys(dir: &StateDir, keys: &[UnlockKey]) -> anyhow::Result<NodeKeys> {
    let path = KeyFile::new(&dir.certificates(), Kek::default()).key_path();
    ensure!(
        dir.certificates().try_exists().unwrap_or(true),
        "{} is not a state or swarm directory: there is no node key {}",
        dir.path().display(),
        path.display()
    );
    let content = std::fs::read(&path)
        .map(Zeroizing::new)
        .with_context(|| format!("cannot read the node key {}", path.display()))?;
    let name = path.display().to_string();
    parse_node_keys(&content, &name, "when the node stopped", keys)
}

/// Extracts the data keys from a node key file's contents. Errors mention the file's `name`, and
/// `valid_when`, a phrase that says when the required unlock key was valid.
pub fn parse_node_keys(
    content: &[u8],
    name: &str,
    valid_when: &str,
    keys: &[UnlockKey],
) -> anyhow::Result<NodeKeys> {
    let (kek, deks) = find_kek(content, name, valid_when, keys)?;
    if deks.current.is_none() {
        bail!("{name} holds no data key: this node is not a manager");
    }
    Ok(NodeKeys {
        ring: deks.ring()?,
        locked: kek.key().is_some(),
    })
}

/// Returns the KEK that opens a node key file (empty if it is not locked) and the file's data keys.
pub fn find_kek(
    content: &[u8],
    name: &str,
    valid_when: &str,
    keys: &[UnlockKey],
) -> anyhow::Result<(Kek, DekHeaders)> {
    let Some(key_file) = ParsedKeyFile::parse(content) else {
        bail!("{name} is not a node key; if this is a sealed backup, restore it first");
    };
    let kek = key_file.find_kek(keys).ok().with_context(|| {
        let hint = match keys {
            [] => "the node is locked, and --unlock-key-file is missing",
            _ => "the unlock key is wrong",
        };
        format!(
            "cannot open the data keys in {name}: {hint}; use the key that was valid {valid_when}"
        )
    })?;
    let deks = key_file
        .deks(&kek)
        .with_context(|| format!("invalid node key {name}"))?;
    Ok((kek, deks))
}
