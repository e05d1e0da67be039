//! Read-only access to the data keys in a stopped node's key file.

use std::path::Path;

use anyhow::{Context as _, bail};
use zeroize::Zeroizing;

use swarm_manager::cli::unlock::{self, UnlockArgs};
use swarm_manager::identity::{Kek, KeyFile, ParsedKeyFile, UnlockKey};
use swarm_manager::storage::EngineOptions;
use swarm_manager::storage::crypto::seal::DekRing;
use swarm_manager::storage::inspect::Inspection;
use swarm_manager::storage::state_dir::StateDir;

/// Unlock key options.
#[derive(clap::Args)]
pub struct Unlock {
    #[command(flatten)]
    given: UnlockArgs,
}

/// The data keys of a stopped node.
pub struct NodeKeys {
    pub ring: DekRing,
    /// An unlock key was needed.
    pub locked: bool,
}

impl Unlock {
    /// Opens a stopped node's directory read-only.
    pub fn open(&self, dir: &Path) -> anyhow::Result<Inspection> {
        open(dir, &self.read()?)
    }

    /// Reads the unlock keys. Call only once, since they may come from standard input.
    pub fn read(&self) -> anyhow::Result<Vec<UnlockKey>> {
        self.given.read()
    }

    /// Loads the data keys of a stopped node.
    pub fn keys(&self, dir: &StateDir) -> anyhow::Result<NodeKeys> {
        node_keys(dir, &self.read()?)
    }

    /// Extracts the data keys from a node key file's contents. `name` and `valid` appear in errors.
    pub fn keys_in(&self, content: &[u8], name: &str, valid: &str) -> anyhow::Result<NodeKeys> {
        keys_in(content, name, valid, &self.read()?)
    }
}

/// Opens a directory using the unlock keys in `file`.
pub fn open_with_file(dir: &Path, file: &Path) -> anyhow::Result<Inspection> {
    open(dir, &unlock::read(file)?)
}

/// Opens a directory using whichever unlock key matches.
pub fn open(dir: &Path, keys: &[UnlockKey]) -> anyhow::Result<Inspection> {
    let dir = StateDir::open_shared(dir)?;
    let ring = node_keys(&dir, keys)?.ring;
    Ok(Inspection::open(dir, &ring, &EngineOptions::default())?)
}

/// Loads the data keys from the PEM headers of the node key.
fn node_keys(dir: &StateDir, keys: &[UnlockKey]) -> anyhow::Result<NodeKeys> {
    let path = KeyFile::new(&dir.certificates(), Kek::default()).key_path();
    let content = std::fs::read(&path)
        .map(Zeroizing::new)
        .with_context(|| format!("cannot read the node key {}", path.display()))?;
    keys_in(
        &content,
        &path.display().to_string(),
        "when the node stopped",
        keys,
    )
}

fn keys_in(
    content: &[u8],
    name: &str,
    valid: &str,
    keys: &[UnlockKey],
) -> anyhow::Result<NodeKeys> {
    let Some(text) = ParsedKeyFile::parse(content) else {
        bail!("{name} is not a node key; if this is a sealed backup, restore it first");
    };
    let kek = text.find_kek(keys).with_context(|| {
        let hint = match keys {
            [] => "the node is locked; give the unlock key with --unlock-key-file",
            _ => "the unlock key is wrong",
        };
        format!("cannot open the data keys in {name}; {hint}; use the key that was valid {valid}")
    })?;
    let deks = text.deks(&kek)?;
    if deks.current.is_none() {
        bail!("{name} holds no data key: this node is not a manager");
    }
    Ok(NodeKeys {
        ring: deks.ring()?,
        locked: kek.key().is_some(),
    })
}
