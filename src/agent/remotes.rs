//! The weighted set of managers that a node can connect to.
//!
//! Selection is random in proportion to the weight. As in SwarmKit, an *observation* is a number
//! that moves a manager's weight halfway towards itself: a positive one when a session message
//! lists the manager, and a negative one after a failure. A manager is never dropped for having
//! failed. [`SharedRemotes`] is the node's shared instance. It atomically persists the addresses,
//! but not the weights, to `state.json`, so that a restarted node finds its cluster.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::IndexedRandom as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::api::types::{Peer, WeightedPeer};
use crate::runtime::blocking;
use crate::storage::dir::cached::CachedFile;
use crate::storage::dir::files;

/// Bound on the magnitude of weights and observations.
const WEIGHT_MAX: i64 = 256;
/// The observation for a success. The observation for a failure is its negative.
pub(crate) const SUCCESS_WEIGHT: i64 = 10;
/// Added to each weight (a negative one counts as 0), so that any manager can be selected.
const SELECTION_BIAS: f64 = 0.001;
/// Maximum number of managers, to bound a hostile list. Far above any raft group's size.
const REMOTES_MAX: usize = 1024;
/// Maximum size of `state.json`.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// A manager: its node ID (empty while unknown) and its remote address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Remote {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node_id: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub addr: String,
}

impl Remote {
    /// Returns a manager of which only the address is known.
    pub(crate) fn at(addr: String) -> Remote {
        let node_id = String::new();
        Remote { node_id, addr }
    }
}

impl From<&Peer> for Remote {
    fn from(peer: &Peer) -> Remote {
        Remote {
            node_id: peer.node_id.clone(),
            addr: peer.addr.clone(),
        }
    }
}

/// The error returned when no manager is known, or all are excluded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no remote hosts provided")]
pub struct NoRemotes;

/// Managers and their weights.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Remotes {
    weights: BTreeMap<Remote, i64>,
}

impl Remotes {
    /// Moves the weight halfway towards `observation`. An unknown manager is first added at 0.
    fn observe(&mut self, remote: &Remote, observation: i64) {
        if self.weights.len() < REMOTES_MAX {
            self.weights.entry(remote.clone()).or_insert(0);
        }
        self.observe_if_exists(remote, observation);
    }

    /// Like [`Remotes::observe`], but ignores an unknown manager.
    fn observe_if_exists(&mut self, remote: &Remote, observation: i64) {
        if let Some(weight) = self.weights.get_mut(remote) {
            *weight = blend(*weight, observation);
        }
    }

    fn weight(&self, remote: &Remote) -> Option<i64> {
        self.weights.get(remote).copied()
    }

    /// Selects a manager whose node ID and address are not in `excludes`.
    fn select<R: RngExt>(&self, excludes: &[&str], rng: &mut R) -> Result<Remote, NoRemotes> {
        let is_excluded = |name: &str| excludes.contains(&name);
        let mut candidates: Vec<(&Remote, &i64)> = self.weights.iter().collect();
        candidates
            .retain(|(remote, _)| !is_excluded(&remote.node_id) && !is_excluded(&remote.addr));
        let (remote, _) = candidates
            .choose_weighted(rng, |&(_, &weight)| weight.max(0) as f64 + SELECTION_BIAS)
            .map_err(|_| NoRemotes)?;
        Ok((*remote).clone())
    }

    /// Replaces the set with the managers in a session message, using each listed weight as an
    /// observation. An empty list is ignored, because the node could otherwise never reconnect.
    fn replace(&mut self, managers: &[WeightedPeer]) {
        let listed: Vec<(Remote, i64)> = managers
            .iter()
            .filter_map(|entry| {
                let peer = entry.peer.as_ref().filter(|peer| !peer.addr.is_empty())?;
                Some((Remote::from(peer), entry.weight))
            })
            .take(REMOTES_MAX)
            .collect();
        if listed.is_empty() {
            return;
        }

        self.weights
            .retain(|existing, _| listed.iter().any(|(remote, _)| remote == existing));
        for (remote, weight) in &listed {
            self.observe(remote, *weight);
        }
    }

    /// Returns all managers, sorted by node ID and address.
    fn list(&self) -> Vec<Remote> {
        self.weights.keys().cloned().collect()
    }
}

/// Returns the mean of `old` and `observation`, rounded up and clamped to ±[`WEIGHT_MAX`].
fn blend(old: i64, observation: i64) -> i64 {
    let sum = old + observation.clamp(-WEIGHT_MAX, WEIGHT_MAX);
    (sum.div_euclid(2) + sum.rem_euclid(2)).clamp(-WEIGHT_MAX, WEIGHT_MAX)
}

/// The node's shared set of managers.
#[derive(Clone)]
pub struct SharedRemotes {
    remotes: Arc<Mutex<Remotes>>,
    list: watch::Sender<Vec<Remote>>,
}

impl SharedRemotes {
    /// Creates a set with one success recorded for each initial manager.
    pub fn new(initial: impl IntoIterator<Item = Remote>) -> SharedRemotes {
        let mut remotes = Remotes::default();
        for remote in initial {
            remotes.observe(&remote, SUCCESS_WEIGHT);
        }
        let list = watch::Sender::new(remotes.list());
        SharedRemotes {
            remotes: Arc::new(Mutex::new(remotes)),
            list,
        }
    }

    /// Adds managers with weight 0, which are rarely selected until the others fail.
    pub(crate) fn add_fallbacks(&self, fallbacks: impl IntoIterator<Item = Remote>) {
        let mut remotes = self.remotes.lock();
        for remote in fallbacks {
            if remotes.weight(&remote).is_none() {
                remotes.observe(&remote, 0);
            }
        }
        self.list.send_replace(remotes.list());
    }

    /// See [`Remotes::list`].
    pub(crate) fn list(&self) -> Vec<Remote> {
        self.remotes.lock().list()
    }

    /// Subscribes to the sorted list of managers.
    pub fn watch(&self) -> watch::Receiver<Vec<Remote>> {
        self.list.subscribe()
    }

    /// See [`Remotes::select`].
    pub fn select(&self, excludes: &[&str]) -> Result<Remote, NoRemotes> {
        self.remotes.lock().select(excludes, &mut rand::rng())
    }

    /// See [`Remotes::observe_if_exists`].
    pub(crate) fn observe_if_exists(&self, remote: &Remote, observation: i64) {
        self.remotes.lock().observe_if_exists(remote, observation);
    }

    /// See [`Remotes::replace`].
    pub fn replace(&self, managers: &[WeightedPeer]) {
        self.remotes.lock().replace(managers);
        let list = self.list();
        self.list.send_if_modified(|current| {
            let changed = *current != list;
            *current = list;
            changed
        });
    }

    /// Writes each change to `file` until all clones are dropped. The file is only a hint for the
    /// next start, so a failed write is logged and retried on the next change.
    pub(crate) async fn persist(self, file: CachedFile) {
        let mut list = self.watch();
        drop(self);
        loop {
            let current = list.borrow_and_update().clone();
            let target = file.clone();
            if let Err(error) = blocking(move || save(&target, &current)).await {
                tracing::warn!(path = %file.path().display(), %error, "failed to save manager list");
            }
            if list.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Reads `state.json`; a missing file is an empty list.
pub fn load(path: &Path) -> io::Result<Vec<Remote>> {
    let Some(metadata) = files::if_exists(path.metadata())? else {
        return Ok(Vec::new());
    };

    let invalid = |text: String| io::Error::new(io::ErrorKind::InvalidData, text);
    let name = path.display();
    let size = metadata.len();
    if size > FILE_BYTES_MAX {
        let text = format!("{name} is too large for a manager list ({size} bytes)");
        return Err(invalid(text));
    }

    serde_json::from_slice(&std::fs::read(path)?).map_err(|error| {
        invalid(format!(
            "{name} is not a list of managers ({error}); remove it and give the address of a \
             manager instead"
        ))
    })
}

/// Atomically replaces `state.json` (mode 0600) if the set has changed.
pub(crate) fn save(file: &CachedFile, remotes: &[Remote]) -> io::Result<()> {
    let mut sorted = remotes.to_vec();
    sorted.sort();
    file.write(serde_json::to_vec(&sorted)?)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn remote(node_id: &str, addr: &str) -> Remote {
        Remote {
            node_id: node_id.to_owned(),
            addr: addr.to_owned(),
        }
    }

    fn weighted_peer(node_id: &str, addr: &str, weight: i64) -> WeightedPeer {
        WeightedPeer {
            peer: Some(Peer {
                node_id: node_id.to_owned(),
                addr: addr.to_owned(),
            }),
            weight,
        }
    }

    #[test]
    fn weights_follow_the_mean_of_old_and_new() {
        let mut remotes = Remotes::default();
        let peer = remote("a", "a:1");
        remotes.observe(&peer, 10);
        assert_eq!(remotes.weight(&peer), Some(5));
        let at_weight_five = remotes.clone();
        for _ in 0..10 {
            remotes.observe(&peer, 10);
        }
        assert_eq!(remotes.weight(&peer), Some(10));
        remotes.observe(&peer, -10);
        assert_eq!(remotes.weight(&peer), Some(0));

        let mut remotes = at_weight_five;
        remotes.observe(&peer, -10);
        assert_eq!(remotes.weight(&peer), Some(-2));
    }

    #[test]
    fn select_honors_exclusions() {
        let mut rng = StdRng::seed_from_u64(1);
        assert_eq!(
            Remotes::default().select(&[], &mut rng),
            Err(NoRemotes),
            "{NoRemotes}"
        );
        assert_eq!(NoRemotes.to_string(), "no remote hosts provided");
        let mut remotes = Remotes::default();
        remotes.observe(&remote("a", "a:1"), 10);
        remotes.observe(&remote("b", "b:1"), 10);
        for exclude in ["a", "a:1"] {
            for _ in 0..50 {
                let chosen = remotes.select(&[exclude], &mut rng).unwrap();
                assert_eq!(chosen.node_id, "b");
            }
        }
        assert_eq!(remotes.select(&["a", "b:1"], &mut rng), Err(NoRemotes));
    }

    #[test]
    fn failed_manager_is_rarely_selected() {
        let mut rng = StdRng::seed_from_u64(7);
        let mut remotes = Remotes::default();
        for id in ["a", "b", "c"] {
            for _ in 0..12 {
                remotes.observe(&remote(id, id), 10);
            }
        }
        remotes.observe(&remote("c", "c"), -10);
        let mut counts: BTreeMap<String, u32> = BTreeMap::new();
        for _ in 0..20_000 {
            let chosen = remotes.select(&[], &mut rng).unwrap();
            *counts.entry(chosen.node_id).or_default() += 1;
        }
        // At weight 0, `c` is expected to be selected once in 20,000 draws.
        assert!(counts.get("c").copied().unwrap_or(0) < 20, "{counts:?}");
        assert!(counts["a"] > 9_000 && counts["b"] > 9_000, "{counts:?}");

        // If all weights are 0, every manager is still selected.
        let mut remotes = Remotes::default();
        for id in ["a", "b"] {
            remotes.observe(&remote(id, id), 0);
        }
        let chosen: std::collections::BTreeSet<String> = (0..200)
            .map(|_| remotes.select(&[], &mut rng).unwrap().node_id)
            .collect();
        assert_eq!(chosen.len(), 2);
    }

    #[test]
    fn extreme_observations_are_clamped() {
        let mut remotes = Remotes::default();
        let peer = remote("a", "a");
        for _ in 0..40 {
            remotes.observe(&peer, i64::MAX);
        }
        assert_eq!(remotes.weight(&peer), Some(WEIGHT_MAX));
        for _ in 0..40 {
            remotes.observe(&peer, i64::MIN);
        }
        assert!(remotes.weight(&peer).unwrap() >= -WEIGHT_MAX);
        remotes.observe_if_exists(&remote("b", "b"), 10);
        assert_eq!(remotes.weight(&remote("b", "b")), None);
    }

    #[test]
    fn session_manager_list_replaces_set_unless_empty() {
        let shared = SharedRemotes::new([remote("", "join:2377")]);
        let mut watch = shared.watch();
        assert_eq!(*watch.borrow_and_update(), [remote("", "join:2377")]);

        shared.replace(&[]);
        shared.replace(&[weighted_peer("m", "", 10), WeightedPeer::default()]);
        assert!(!watch.has_changed().unwrap());

        shared.replace(&[
            weighted_peer("m2", "b:1", 10),
            weighted_peer("m1", "a:1", 10),
        ]);
        assert_eq!(
            *watch.borrow_and_update(),
            [remote("m1", "a:1"), remote("m2", "b:1")]
        );
        shared.replace(&[
            weighted_peer("m1", "a:1", 10),
            weighted_peer("m2", "b:1", 10),
        ]);
        assert!(!watch.has_changed().unwrap(), "weights alone are no change");
    }

    #[test]
    fn file_holds_sorted_set_without_weights() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        let file = CachedFile::new(path.clone());
        assert_eq!(load(&path).unwrap(), []);
        save(&file, &[remote("m2", "b:1"), remote("", "a:1")]).unwrap();
        assert_eq!(
            std::fs::read_to_string(&path).unwrap(),
            r#"[{"addr":"a:1"},{"node_id":"m2","addr":"b:1"}]"#
        );
        use std::os::unix::fs::{MetadataExt, PermissionsExt};
        let metadata = std::fs::metadata(&path).unwrap();
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
        assert_eq!(
            load(&path).unwrap(),
            [remote("", "a:1"), remote("m2", "b:1")]
        );

        save(&file, &[remote("", "a:1"), remote("m2", "b:1")]).unwrap();
        assert_eq!(
            std::fs::metadata(&path).unwrap().ino(),
            metadata.ino(),
            "an equal set is not written again"
        );
        save(&file, &[remote("m2", "b:1")]).unwrap();
        assert_ne!(std::fs::metadata(&path).unwrap().ino(), metadata.ino());
        let names: Vec<_> = std::fs::read_dir(dir.path()).unwrap().collect();
        assert_eq!(names.len(), 1, "no temporary file is left");

        std::fs::write(&path, b"{").unwrap();
        let error = load(&path).unwrap_err().to_string();
        assert!(error.contains("is not a list of managers"), "{error}");
    }

    #[tokio::test]
    async fn changes_are_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        let shared = SharedRemotes::new([remote("", "join:2377")]);
        let writer = tokio::spawn(shared.clone().persist(CachedFile::new(path.clone())));
        shared.replace(&[weighted_peer("m1", "a:1", 10)]);
        drop(shared);
        writer.await.unwrap();
        assert_eq!(load(&path).unwrap(), [remote("m1", "a:1")]);
    }

    #[test]
    fn fallbacks_are_used_after_failures() {
        let join_target = remote("", "join:2377");
        let shared = SharedRemotes::new([join_target.clone()]);
        shared.add_fallbacks([remote("m1", "a:1"), join_target.clone()]);
        assert_eq!(shared.watch().borrow().len(), 2);
        let fallback_draws = |shared: &SharedRemotes| {
            let chosen = (0..200).map(|_| shared.select(&[]).unwrap());
            chosen.filter(|chosen| *chosen != join_target).count()
        };
        assert!(fallback_draws(&shared) < 10);
        shared.observe_if_exists(&join_target, -SUCCESS_WEIGHT);
        // Neither weight is positive now, so each manager gets about half of the 200 draws.
        assert!(fallback_draws(&shared) > 50);
    }
}
