//! Long work on a thread of its own that gives way to the others.

use std::io;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use crate::storage::store::Store;

/// By how much such a thread gives way (nice value).
const NICE: i32 = 10;
/// How many times as long as it has worked such a thread rests while others write.
const RESTS: u32 = 3;
/// Its longest rest.
const REST_MAX: Duration = Duration::from_millis(100);

/// Does `work` on a new thread of this name and hands back what it returns; nothing comes if it panics.
pub fn run<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<oneshot::Receiver<T>> {
    let (done, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.into());
    thread.spawn(move || {
        // Other threads of this process keep their priority. Where it cannot be lowered it stays.
        let _ = rustix::process::nice(NICE);
        // Whoever has gone away does not want to know.
        let _ = done.send(work());
    })?;
    Ok(result)
}

/// Has long work leave the disk to those who write to a store.
pub struct IoThrottle {
    store: Store,
    applied: u64,
    since: Instant,
}

impl IoThrottle {
    pub fn new(store: Store) -> IoThrottle {
        IoThrottle {
            applied: store.applied(),
            since: Instant::now(),
            store,
        }
    }

    /// To be called after each small piece of work. Blocks for a while if something was written meanwhile.
    pub fn rest(&mut self) {
        std::thread::sleep(self.due());
        self.since = Instant::now();
    }

    fn due(&mut self) -> Duration {
        let before = std::mem::replace(&mut self.applied, self.store.applied());
        match self.applied == before {
            true => Duration::ZERO,
            false => (self.since.elapsed() * RESTS).min(REST_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::Service;
    use crate::storage::StoreError;
    use crate::storage::testutil::TestStore;

    #[tokio::test]
    async fn only_writers_have_long_work_rest() {
        let store = TestStore::new();
        let mut courtesy = IoThrottle::new(store.store());
        assert_eq!(courtesy.due(), Duration::ZERO);
        let service = Service {
            id: "a".into(),
            ..Service::default()
        };
        let create = store.update::<_, StoreError>(|tx| tx.create(service));
        create.await.unwrap();
        assert!(!courtesy.due().is_zero());
        assert_eq!(courtesy.due(), Duration::ZERO);
    }
}
