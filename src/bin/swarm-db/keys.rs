//! Opening a stopped node's directory: with the data keys of its key file, which is read and not touched.

use std::path::Path;

use anyhow::{Context as _, bail};
use zeroize::Zeroizing;

use swarm_manager::cli::unlock::{self, UnlockArgs};
use swarm_manager::identity::{Kek, KeyFile, KeyText, UnlockKey};
use swarm_manager::storage::EngineOptions;
use swarm_manager::storage::crypto::seal::DekRing;
use swarm_manager::storage::inspect::Inspection;
use swarm_manager::storage::state_dir::StateDir;

/// The unlock key of a locked node, if it is given.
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
    /// Opens a stopped node's directory for looking at it.
    pub fn open(&self, dir: &Path) -> anyhow::Result<Inspection> {
        open(dir, &self.read()?)
    }

    /// The keys that are given. To be read once, whatever they are to open: standard input ends.
    pub fn read(&self) -> anyhow::Result<Vec<UnlockKey>> {
        self.given.read()
    }

    /// The data keys of a stopped node.
    pub fn keys(&self, dir: &StateDir) -> anyhow::Result<NodeKeys> {
        node_keys(dir, &self.read()?)
    }

    /// The data keys in the content of a node key file, whose name is told to people.
    pub fn keys_in(&self, content: &[u8], name: &str, valid: &str) -> anyhow::Result<NodeKeys> {
        keys_in(content, name, valid, &self.read()?)
    }
}

/// Opens a directory with the keys in a file.
pub fn open_with_file(dir: &Path, file: &Path) -> anyhow::Result<Inspection> {
    open(dir, &unlock::read(file)?)
}

/// Opens a directory with the one of these keys that fits.
pub fn open(dir: &Path, keys: &[UnlockKey]) -> anyhow::Result<Inspection> {
    let dir = StateDir::open_shared(dir)?;
    let ring = node_keys(&dir, keys)?.ring;
    Ok(Inspection::open(dir, &ring, &EngineOptions::default())?)
}

/// The data keys in the headers of the node key.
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
    let Some(text) = KeyText::parse(content) else {
        bail!("{name} is not a node key; a sealed backup is restored before it is looked into");
    };
    let kek = text.fitting(keys).with_context(|| {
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
