//! A container image made of the machine's PostgreSQL, and a client that keeps writing to it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::lan::Host;
use super::{TIMEOUT, image, stdout, wait_for};

const WRITE_INTERVAL: Duration = Duration::from_millis(250);

/// Adds the server, its libraries and its user to the busybox image `$TAR`. `$BIN` has the programs.
const EXTEND_IMAGE: &str = include_str!("../../scripts/lib/postgres-image.sh");

/// Returns true if PostgreSQL is installed. Otherwise reports the test as skipped.
pub fn available() -> bool {
    super::require(
        "PostgreSQL; run `scripts/deps integration`",
        find_bin_dir().is_some(),
    )
}

/// Returns the directory of the programs of Debian's PostgreSQL.
fn find_bin_dir() -> Option<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten();
    let mut dirs = versions.flatten().map(|entry| entry.path().join("bin"));
    dirs.find(|dir| dir.join("initdb").exists())
}

fn bin_dir() -> PathBuf {
    find_bin_dir().expect("PostgreSQL is missing; run `scripts/deps integration`")
}

/// Writes a root file system with PostgreSQL into `dir`. The user `postgres` owns its `/data`.
pub fn write_tar(dir: &Path) -> PathBuf {
    let tar = image::write_tar(dir);
    let output = Command::new("sh")
        .args(["-ec", EXTEND_IMAGE])
        .current_dir(dir)
        .env("BIN", bin_dir())
        .env("TAR", &tar)
        .output();
    stdout(output.expect("sh starts")).expect("the image is built");
    tar
}

/// A client that uses the first of several servers that answers.
#[derive(Clone)]
pub struct Client {
    pub host: Host,
    /// The servers' addresses, separated by commas.
    pub servers: String,
}

impl Client {
    fn query(&self, sql: &str) -> Result<String, String> {
        let mut psql = self.host.command("timeout");
        psql.arg("20")
            .arg(bin_dir().join("psql"))
            .args(["-XAtq", "-U", "postgres", "-h", &self.servers, "-c", sql])
            .env("PGCONNECT_TIMEOUT", "2");
        stdout(psql.output().expect("psql starts"))
    }

    /// Asserts that `pg_amcheck` finds no fault in any table or index.
    pub fn assert_no_corruption(&self) {
        let mut check = self.host.command(bin_dir().join("pg_amcheck"));
        check.args([
            "--install-missing",
            "--heapallindexed",
            "--all",
            "-U",
            "postgres",
            "-h",
            &self.servers,
        ]);
        assert_eq!(
            stdout(check.output().expect("pg_amcheck starts")),
            Ok(String::new())
        );
    }

    /// Inserts a row. Like most applications, creates its table if the database is empty.
    fn insert(&self, id: u32) -> Result<String, String> {
        self.query(&format!(
            "create table if not exists orders (id int); insert into orders values ({id})"
        ))
    }
}

/// A thread that inserts rows until it is dropped.
pub struct Writer {
    client: Client,
    acknowledged: Arc<Mutex<BTreeSet<u32>>>,
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    pub fn start(client: Client) -> Writer {
        let acknowledged = Arc::new(Mutex::new(BTreeSet::new()));
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn({
            let (client, acknowledged) = (client.clone(), acknowledged.clone());
            move || {
                let mut id = 0;
                while stopped.recv_timeout(WRITE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    id += 1;
                    if client.insert(id).is_ok() {
                        acknowledged.lock().unwrap().insert(id);
                    }
                }
            }
        });
        Writer {
            client,
            acknowledged,
            stop,
            thread: Some(thread),
        }
    }

    /// Waits until the database takes a write, and asserts that it has every acknowledged row.
    /// Returns their number.
    #[track_caller]
    pub fn assert_no_row_is_lost(&self) -> usize {
        let before = self.acknowledged.lock().unwrap().len();
        wait_for("the database takes writes", 2 * TIMEOUT, || {
            let acknowledged = self.acknowledged.lock().unwrap().clone();
            let rows = self.client.query("select id from orders")?;
            let stored = BTreeSet::from_iter(rows.lines().map(|id| id.parse().unwrap()));
            let lost = &acknowledged - &stored;
            assert!(lost.is_empty(), "acknowledged rows are lost: {lost:?}");
            if acknowledged.len() > before {
                Ok(acknowledged.len())
            } else {
                Err("no new row".to_owned())
            }
        })
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
