//! Start order, stop order and failure handling of leader services. A "term" here is a leadership
//! term, not a raft term.

use parking_lot::Mutex;

use super::*;
use crate::api::types::Task;
use crate::storage::testutil::TestStore;

/// The start and end events of the fake services, in order.
type Journal = Arc<Mutex<Vec<String>>>;

#[derive(Clone, Copy, PartialEq)]
enum Behavior {
    Healthy,
    LoadsInOneSecond,
    WaitsForEarlier,
    FailsToLoad,
    PanicsOnceLoaded,
    NeverLoads,
    IgnoresCancellation,
}

struct FakeService {
    name: &'static str,
    behavior: Behavior,
    journal: Journal,
}

impl LeaderService for FakeService {
    fn name(&self) -> &'static str {
        self.name
    }
    fn waits_for_earlier(&self) -> bool {
        self.behavior == Behavior::WaitsForEarlier
    }
    fn run(&self, term: Term, ready: Ready, _: &mut SharedScan) -> Serving {
        let (name, behavior, journal) = (self.name, self.behavior, self.journal.clone());
        Box::pin(async move {
            journal.lock().push(format!("start {name}"));
            match behavior {
                Behavior::FailsToLoad => anyhow::bail!("no keys"),
                Behavior::NeverLoads => std::future::pending::<()>().await,
                Behavior::PanicsOnceLoaded => {
                    ready.loaded();
                    tokio::task::yield_now().await;
                    panic!("boom");
                }
                Behavior::IgnoresCancellation => {
                    ready.loaded();
                    std::future::pending::<()>().await;
                }
                Behavior::LoadsInOneSecond => {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    ready.loaded();
                }
                Behavior::Healthy | Behavior::WaitsForEarlier => ready.loaded(),
            }
            term.cancel.cancelled().await;
            journal.lock().push(format!("end {name}"));
            Ok(())
        })
    }
}

fn services(
    journal: &Journal,
    behaviors: &[(&'static str, Behavior)],
) -> Vec<Arc<dyn LeaderService>> {
    behaviors
        .iter()
        .map(|&(name, behavior)| {
            Arc::new(FakeService {
                name,
                behavior,
                journal: journal.clone(),
            }) as Arc<dyn LeaderService>
        })
        .collect()
}

fn term(store: Store) -> Term {
    Term {
        raft_term: 1,
        store,
        cluster_id: "cluster".into(),
        node_id: "node".into(),
        cancel: CancellationToken::new(),
    }
}

#[tokio::test(start_paused = true)]
async fn starts_in_order_and_stops_in_reverse() {
    let journal = Journal::default();
    let test_store = TestStore::new();
    let term = term(test_store.store());
    let fake_services = services(
        &journal,
        &[("a", Behavior::Healthy), ("b", Behavior::Healthy)],
    );
    let cancel = term.cancel.clone();
    let (end, ()) = tokio::join!(run_term(&term, &fake_services), async {
        while journal.lock().len() < 2 {
            tokio::task::yield_now().await;
        }
        cancel.cancel();
    });
    assert!(matches!(end, TermEnd::Cancelled));
    assert_eq!(*journal.lock(), ["start a", "start b", "end b", "end a"]);
}

#[tokio::test(start_paused = true)]
async fn services_load_concurrently_up_to_one_that_waits() {
    let journal = Journal::default();
    let test_store = TestStore::new();
    let term = term(test_store.store());
    let fake_services = services(
        &journal,
        &[
            ("a", Behavior::LoadsInOneSecond),
            ("b", Behavior::LoadsInOneSecond),
            ("c", Behavior::WaitsForEarlier),
            ("d", Behavior::Healthy),
        ],
    );
    tokio::join!(run_term(&term, &fake_services), async {
        tokio::time::sleep(Duration::from_millis(900)).await;
        assert_eq!(*journal.lock(), ["start a", "start b"]);
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(journal.lock()[2..], ["start c", "start d"]);
        term.cancel.cancel();
    });
}

#[tokio::test(start_paused = true)]
async fn load_failure_ends_term_before_later_services_start() {
    let journal = Journal::default();
    let test_store = TestStore::new();
    let fake_services = services(
        &journal,
        &[
            ("a", Behavior::Healthy),
            ("b", Behavior::FailsToLoad),
            ("c", Behavior::WaitsForEarlier),
        ],
    );
    match run_term(&term(test_store.store()), &fake_services).await {
        TermEnd::Failed { service, reason } => {
            assert_eq!((service, reason.as_str()), ("b", "no keys"))
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(*journal.lock(), ["start a", "start b", "end a"]);
}

#[tokio::test(start_paused = true)]
async fn panic_ends_term_and_is_reported() {
    let journal = Journal::default();
    let test_store = TestStore::new();
    let fake_services = services(
        &journal,
        &[("a", Behavior::Healthy), ("b", Behavior::PanicsOnceLoaded)],
    );
    match run_term(&term(test_store.store()), &fake_services).await {
        TermEnd::Failed { service, reason } => {
            assert_eq!((service, reason.as_str()), ("b", "panicked: boom"))
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(journal.lock().last().map(String::as_str), Some("end a"));
}

#[tokio::test(start_paused = true)]
async fn hanging_service_is_aborted() {
    let journal = Journal::default();
    let test_store = TestStore::new();
    let fake_services = services(&journal, &[("a", Behavior::NeverLoads)]);
    let end = run_term(&term(test_store.store()), &fake_services).await;
    assert!(
        matches!(end, TermEnd::Failed { service: "a", .. }),
        "{end:?}"
    );

    let fake_services = services(&journal, &[("b", Behavior::IgnoresCancellation)]);
    let term = term(test_store.store());
    let cancel = term.cancel.clone();
    let (end, ()) = tokio::join!(run_term(&term, &fake_services), async {
        while !journal.lock().iter().any(|line| line == "start b") {
            tokio::task::yield_now().await;
        }
        cancel.cancel();
    });
    assert!(matches!(end, TermEnd::Cancelled));
}

#[tokio::test(start_paused = true)]
async fn repeated_terms_leak_no_tokio_tasks() {
    let test_store = TestStore::new();
    let runtime = tokio::runtime::Handle::current();
    let before = runtime.metrics().num_alive_tasks();
    for number in 1..=100 {
        let journal = Journal::default();
        let names = ["a", "b", "c"];
        let fake_services = services(&journal, &names.map(|name| (name, Behavior::Healthy)));
        let term = Term {
            raft_term: number,
            ..term(test_store.store())
        };
        let cancel = term.cancel.clone();
        let (end, ()) = tokio::join!(run_term(&term, &fake_services), async {
            while journal.lock().len() < names.len() {
                tokio::task::yield_now().await;
            }
            cancel.cancel();
        });
        assert!(matches!(end, TermEnd::Cancelled));
        let expected = ["start a", "start b", "start c", "end c", "end b", "end a"];
        assert_eq!(*journal.lock(), expected, "term {number}");
        assert_eq!(runtime.metrics().num_alive_tasks(), before, "term {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn hanging_load_ends_term_within_30_seconds() {
    let test_store = TestStore::new();
    let names = ["a", "b", "c", "d"];
    for hanging in names {
        let journal = Journal::default();
        let behaviors = names.map(|name| {
            if name == hanging {
                (name, Behavior::NeverLoads)
            } else {
                (name, Behavior::Healthy)
            }
        });
        let fake_services = services(&journal, &behaviors);
        let start = tokio::time::Instant::now();
        match run_term(&term(test_store.store()), &fake_services).await {
            TermEnd::Failed { service, reason } => {
                assert_eq!(service, hanging);
                assert!(reason.contains("did not load its state"), "{reason}");
            }
            other => panic!("{other:?}"),
        }
        assert!(
            start.elapsed() < Duration::from_secs(30),
            "{:?}",
            start.elapsed()
        );
        // The services that had loaded were stopped in reverse order, so `a` ended last.
        let last = journal.lock().last().cloned().unwrap_or_default();
        assert!(last == "end a" || hanging == "a", "{last}");
    }
}

/// Returns a service that reads an object every 15 s for ten minutes, and then hangs.
fn slow_reader(name: &'static str, is_loaded: bool) -> Arc<dyn LeaderService> {
    from_fn(name, move |term, ready, _| {
        Box::pin(async move {
            if is_loaded {
                ready.loaded();
            }
            for _ in 0..40 {
                tokio::time::sleep(Duration::from_secs(15)).await;
                reconcile::read(&term.store, |view| view.get::<Task>("t1")).await?;
            }
            term.cancel.cancelled().await;
            Ok(())
        })
    })
}

#[tokio::test(start_paused = true)]
async fn load_is_given_up_only_once_its_own_progress_ends() {
    let test_store = TestStore::new();
    let term = term(test_store.store());
    let start = Instant::now();
    let end = run_term(&term, &[slow_reader("slow", false)]).await;
    assert!(
        matches!(
            end,
            TermEnd::Failed {
                service: "slow",
                ..
            }
        ),
        "{end:?}"
    );
    let seconds = start.elapsed().as_secs();
    assert!((620..630).contains(&seconds), "{seconds}");

    // The reads of a service that has loaded do not hide the hang of another.
    let mut both = services(&Journal::default(), &[("stuck", Behavior::NeverLoads)]);
    both.push(slow_reader("busy", true));
    let start = Instant::now();
    let end = run_term(&term, &both).await;
    assert!(
        matches!(
            end,
            TermEnd::Failed {
                service: "stuck",
                ..
            }
        ),
        "{end:?}"
    );
    assert!(start.elapsed() <= LOAD_TIMEOUT + 2 * STOP_TIMEOUT);
}
