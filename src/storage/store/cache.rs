//! The decoded object cache, the slots of derived values and the ID Bloom filter, all shared by all
//! views.

use std::any::Any;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use foldhash::fast::RandomState;
use lru::LruCache;
use parking_lot::Mutex;

use crate::storage::tables::keys::{self, Key, is_history_row};
use crate::storage::tables::{AnyObject, Table};

/// Number of shards for tasks; other objects get as many. Sharding reduces lock contention.
const SHARDS: usize = 16;
/// Objects with a larger encoded size (*payload*), typically secrets and configs, are not cached,
/// except the cluster object.
const PAYLOAD_BYTES_MAX: usize = 64 << 10;
/// Estimated per-entry overhead: key, map slot and list links.
const ENTRY_OVERHEAD_BYTES: usize = 256;

struct Entry {
    object: AnyObject,
    /// The index of the log entry that wrote the object.
    index: u64,
    /// The estimated memory use.
    bytes: usize,
}

struct Shard {
    entries: LruCache<Key, Entry>,
    bytes: usize,
    /// The index of the newest log entry that changed an object of this shard.
    last_change_index: u64,
}

impl Shard {
    fn remove(&mut self, row: &[u8]) {
        if let Some(old) = self.entries.pop(row) {
            self.bytes -= old.bytes;
        }
    }
}

/// An LRU cache of the latest version of each object, with a byte budget.
///
/// A view at index S may use a cached object written at or before S, since any later change would
/// have replaced it. A view may insert what it read only if the shard has not changed after S. The
/// apply thread updates the cache *before* publishing a state, so no view sees a stale object.
///
/// Tasks get half of the budget, so that scanning them cannot evict other objects.
pub(crate) struct ObjectCache {
    hasher: RandomState,
    /// First the shards of tasks, then those of everything else.
    shards: Vec<Mutex<Shard>>,
    shard_bytes_max: usize,
    #[cfg(test)]
    pub lookups: AtomicU64,
}

impl ObjectCache {
    pub(crate) fn new(bytes_max: usize) -> ObjectCache {
        let shard = || {
            Mutex::new(Shard {
                entries: LruCache::unbounded(),
                bytes: 0,
                last_change_index: 0,
            })
        };
        ObjectCache {
            hasher: RandomState::default(),
            shards: (0..2 * SHARDS).map(|_| shard()).collect(),
            shard_bytes_max: bytes_max / (2 * SHARDS),
            #[cfg(test)]
            lookups: AtomicU64::new(0),
        }
    }

    fn shard(&self, row: &[u8]) -> &Mutex<Shard> {
        let is_task = row.starts_with(&[Table::Task as u8]);
        let first_shard = if is_task { 0 } else { SHARDS };
        let offset = self.hasher.hash_one(row) as usize % SHARDS;
        &self.shards[first_shard + offset]
    }

    /// Returns the cached object if it is valid for a view at `applied`.
    pub(crate) fn get(&self, row: &[u8], applied: u64) -> Option<AnyObject> {
        #[cfg(test)]
        self.lookups.fetch_add(1, Ordering::Relaxed);
        let mut shard = self.shard(row).lock();
        let entry = shard.entries.get(row)?;
        (entry.index <= applied).then(|| entry.object.clone())
    }

    /// Makes a newly decoded task share the spec of its cached service, if the two are equal. That
    /// halves the memory of a small task.
    pub(crate) fn share_spec(&self, object: &mut AnyObject) {
        let AnyObject::Task(task) = object else {
            return;
        };

        let row = keys::row(Table::Service, &task.service_id);
        let shard = self.shard(&row).lock();
        if let Some(entry) = shard.entries.peek(row.as_slice())
            && let AnyObject::Service(service) = &entry.object
            && service.spec().task == task.spec
        {
            Arc::make_mut(task).spec.clone_from(&service.spec().task);
        }
    }

    /// Caches an object written at `index` and read by a view at `applied`, unless it may be stale.
    pub(crate) fn fill(
        &self,
        row: &[u8],
        object: &AnyObject,
        payload_bytes: usize,
        index: u64,
        applied: u64,
    ) {
        let mut shard = self.shard(row).lock();
        if shard.last_change_index <= applied {
            self.insert(&mut shard, Key::from(row), object, payload_bytes, index);
        }
    }

    /// Applies a change from log entry `index` before it is published. `object` is the new version
    /// and its encoded size, or `None` for a removal.
    pub(crate) fn apply_change(&self, row: &Key, object: Option<(&AnyObject, usize)>, index: u64) {
        let mut shard = self.shard(row).lock();
        shard.last_change_index = index;
        match object {
            // No control loop reads a config back, so it is cached only once a task needs it.
            None | Some((AnyObject::Config(_), _)) => shard.remove(row),
            Some((object, payload_bytes)) => {
                self.insert(&mut shard, row.clone(), object, payload_bytes, index);
            }
        }
    }

    fn insert(
        &self,
        shard: &mut Shard,
        row: Key,
        object: &AnyObject,
        payload_bytes: usize,
        index: u64,
    ) {
        // Large objects and history rows are not cached, but an earlier version must not stay
        // behind. The cluster object is an exception, because most requests read its settings.
        let is_large = payload_bytes > PAYLOAD_BYTES_MAX && object.table() != Table::Cluster;
        if is_large || is_history_row(&row) {
            shard.remove(&row);
            return;
        }

        let bytes = entry_bytes(object, payload_bytes);
        let entry = Entry {
            object: object.clone(),
            index,
            bytes,
        };
        shard.bytes += bytes;
        if let Some(old) = shard.entries.put(row, entry) {
            shard.bytes -= old.bytes;
        }

        while shard.bytes > self.shard_bytes_max
            && let Some((_, old)) = shard.entries.pop_lru()
        {
            shard.bytes -= old.bytes;
        }
    }

    /// Returns the number of objects and their estimated size in bytes.
    pub(crate) fn usage(&self) -> (usize, usize) {
        self.shards.iter().fold((0, 0), |(objects, bytes), shard| {
            let shard = shard.lock();
            (objects + shard.entries.len(), bytes + shard.bytes)
        })
    }
}

/// A set of at most one value of each type.
#[derive(Default)]
pub(crate) struct Slots(Mutex<Vec<Arc<dyn Any + Send + Sync>>>);

impl Slots {
    /// Returns the value of type `T`, which starts as its default.
    pub(crate) fn get<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        let mut slots = self.0.lock();
        let found = slots.iter().find(|slot| slot.is::<T>()).cloned();
        found
            .and_then(|slot| slot.downcast().ok())
            .unwrap_or_else(|| {
                let slot = Arc::<T>::default();
                slots.push(slot.clone());
                slot
            })
    }
}

/// Estimates an entry's memory. The payload is doubled to cover per-string allocation overhead.
fn entry_bytes(object: &AnyObject, payload_bytes: usize) -> usize {
    ENTRY_OVERHEAD_BYTES + object.base_bytes() + 2 * payload_bytes
}

/// 64-bit words per Bloom filter block. Blocks are allocated lazily to keep an idle manager small.
const BLOCK_WORDS: usize = 512;
/// Number of blocks, 1 MiB in total: 1% false positives at 500,000 objects.
const FILTER_BLOCKS: usize = 256;
/// Bits set per object, all in one word.
const BITS_PER_KEY: u32 = 4;

type Block = Box<[AtomicU64; BLOCK_WORDS]>;

/// A Bloom filter of row keys that lets a create skip the database lookup for a new ID, which would
/// otherwise dominate its cost.
///
/// It is loaded from the name records (see `tables::auxiliary`), so it covers only tables with
/// unique names. Removed objects stay in it as false positives.
pub(crate) struct IdBloomFilter(Box<[OnceLock<Block>]>);

impl Default for IdBloomFilter {
    fn default() -> IdBloomFilter {
        IdBloomFilter((0..FILTER_BLOCKS).map(|_| OnceLock::new()).collect())
    }
}

impl IdBloomFilter {
    /// Returns the block, word and bit mask for a row key.
    fn locate(row: &[u8]) -> (usize, usize, u64) {
        let hash = twox_hash::XxHash3_64::oneshot(row);
        // Each group of 6 low bits of the hash selects a bit, and the high half selects the word.
        let bits = (0..BITS_PER_KEY).fold(0, |bits, bit| bits | 1u64 << ((hash >> (6 * bit)) & 63));
        let word = (hash >> 32) as usize;
        (word / BLOCK_WORDS % FILTER_BLOCKS, word % BLOCK_WORDS, bits)
    }

    /// Adds a row key. Must be called before the state that contains it is published.
    pub(crate) fn add(&self, row: &[u8]) {
        let (block, word, bits) = IdBloomFilter::locate(row);
        let block =
            self.0[block].get_or_init(|| Box::new([const { AtomicU64::new(0) }; BLOCK_WORDS]));
        block[word].fetch_or(bits, Ordering::Relaxed);
    }

    /// Returns false if the row key is definitely absent.
    pub(crate) fn may_contain(&self, row: &[u8]) -> bool {
        let (block, word, bits) = IdBloomFilter::locate(row);
        let block = self.0[block].get();
        block.is_some_and(|block| block[word].load(Ordering::Relaxed) & bits == bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::{Node, Service, Shared, Task};

    fn node(id: &str) -> (Key, AnyObject) {
        let object = AnyObject::Node(Arc::new(Node {
            id: id.into(),
            ..Default::default()
        }));
        (keys::row(Table::Node, id).into(), object)
    }

    #[test]
    fn view_sees_neither_newer_nor_stale_objects() {
        let cache = ObjectCache::new(1 << 20);
        let (row, object) = node("a");
        // A 10-byte object is written at raft index 5.
        cache.apply_change(&row, Some((&object, 10)), 5);
        assert!(cache.get(&row, 4).is_none());
        assert_eq!(cache.get(&row, 5), Some(object.clone()));

        // The object is removed at index 6. A view that is still at index 5 must not put it back.
        cache.apply_change(&row, None, 6);
        cache.fill(&row, &object, 10, 5, 5);
        assert!(cache.get(&row, 6).is_none());
        // The same fill from a view at index 6 is accepted: the cache trusts an up-to-date view.
        cache.fill(&row, &object, 10, 5, 6);
        assert!(cache.get(&row, 6).is_some());
    }

    #[test]
    fn task_shares_only_an_equal_spec() {
        let cache = ObjectCache::new(1 << 20);
        let mut service = Service::default();
        service.spec.get_or_insert_default().task = Some(Shared::default());
        let stored = AnyObject::Service(Arc::new(service.clone()));
        cache.apply_change(
            &keys::row(Table::Service, "").into(),
            Some((&stored, 10)),
            1,
        );
        let is_shared = |force_update| {
            let mut task = Task::default();
            task.spec.get_or_insert_default().force_update = force_update;
            let mut object = AnyObject::Task(Arc::new(task));
            cache.share_spec(&mut object);
            matches!(object, AnyObject::Task(it) if std::ptr::eq(it.spec(), service.spec().task()))
        };
        assert!(is_shared(0) && !is_shared(1));
    }

    #[test]
    fn stays_within_its_budget() {
        // Four entries fit in a shard. Nodes use only half of the shards.
        let budget = 2 * SHARDS * 4 * entry_bytes(&node("0").1, 100);
        let cache = ObjectCache::new(budget);
        for number in 0..1000 {
            let (row, object) = node(&number.to_string());
            cache.apply_change(&row, Some((&object, 100)), 1);
        }
        let (objects, bytes) = cache.usage();
        assert!(
            bytes <= budget / 2 && objects <= 4 * SHARDS,
            "{objects} {bytes}"
        );
        assert!(objects > SHARDS);

        let (row, object) = node("large");
        cache.apply_change(&row, Some((&object, PAYLOAD_BYTES_MAX + 1)), 2);
        assert!(cache.get(&row, 2).is_none());
    }

    #[test]
    fn bloom_filter_has_no_false_negatives_and_few_false_positives() {
        let filter = IdBloomFilter::default();
        let row = |number: u32| format!("\u{2}{number:025}").into_bytes();
        (0..100_000).for_each(|number| filter.add(&row(number)));
        assert!((0..100_000).all(|number| filter.may_contain(&row(number))));
        let false_positives = (100_000..200_000).filter(|number| filter.may_contain(&row(*number)));
        // Under 0.2%: the filter holds only a fifth of the objects that it is sized for.
        assert!(false_positives.count() < 200);
    }
}
