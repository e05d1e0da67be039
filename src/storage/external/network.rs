//! Recognition of paths on *network storage*: file systems that several hosts can mount at once.
//!
//! The mount table answers for everything that is mounted. Below the mark of an idle automounter it
//! cannot, so a thread opens the path, as a backup would. That thread may hang while the server is
//! away. The caller waits for it only briefly, and then takes the path for local, which is the safe
//! side: a task with a local directory waits for its node instead of starting without its data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::mount_table::{self, Mount};
use super::observation::Observation;
use super::share::resolve_until;

/// The time that automounters get to mount their shares.
const LOOK_TIMEOUT: Duration = Duration::from_secs(3);

static LOOKS: Looks = Looks::new(LOOK_TIMEOUT, |path| {
    let seen = Observation::of(path);
    seen.holder().is_some_and(is_network_storage)
});

/// Returns those of `paths` that this host has on network storage. Makes no call to a mounted
/// share. Blocks, but for no longer than [`LOOK_TIMEOUT`].
pub(crate) fn select_paths(paths: Vec<String>) -> Vec<String> {
    select_among(&mount_table::read_with_automounts(), paths, &LOOKS)
}

/// Returns true if this host has mounted any network storage, or an automounter may. Blocks.
pub(crate) fn is_mounted() -> bool {
    let mounts = mount_table::read_with_automounts();
    mounts.iter().any(may_be_network_storage)
}

/// A root on NFS does not count, since each diskless host has its own.
fn is_network_storage(mount: &Mount) -> bool {
    mount.is_network() && mount.point.parent().is_some()
}

/// Every host with systemd has an automounter below `/proc`, which mounts no storage.
fn may_be_network_storage(mount: &Mount) -> bool {
    is_network_storage(mount) || (mount.is_automount() && !mount.point.starts_with("/proc"))
}

fn select_among(mounts: &[Mount], mut paths: Vec<String>, looks: &Looks) -> Vec<String> {
    if !mounts.iter().any(may_be_network_storage) {
        return Vec::new();
    }

    let may_hang = |mount: &&Mount| mount.is_share() || mount.is_automount();
    let untouched = mounts.iter().filter(may_hang);
    let untouched: Vec<PathBuf> = untouched.map(|mount| mount.point.clone()).collect();

    let mut selected = BTreeSet::new();
    let mut below_marks: BTreeMap<PathBuf, BTreeSet<String>> = BTreeMap::new();
    for path in &paths {
        // Links are followed up to the first share. From there on, only the table is consulted.
        let reached = resolve_until(Path::new(path), &untouched);
        let is_direct = Path::new(path).starts_with(&reached);
        let place = if is_direct { Path::new(path) } else { &reached };
        match mount_table::holder(mounts, place) {
            Some(mount) if is_network_storage(mount) => {
                selected.insert(path.clone());
            }
            Some(mark) if may_be_network_storage(mark) => {
                let below = below_marks.entry(mark.point.clone()).or_default();
                below.insert(path.clone());
            }
            Some(_) | None => {}
        }
    }

    selected.extend(looks.select(below_marks));
    paths.retain(|path| selected.contains(path));
    paths
}

/// The threads that look below the marks of automounters.
struct Looks {
    timeout: Duration,
    /// Returns whether a path is on network storage. It may hang.
    look: fn(&Path) -> bool,
    /// Each look is owned by its thread.
    running: Mutex<Vec<Weak<Look>>>,
}

struct Look {
    mark: PathBuf,
    deadline: Instant,
}

impl Looks {
    const fn new(timeout: Duration, look: fn(&Path) -> bool) -> Looks {
        Looks {
            timeout,
            look,
            running: Mutex::new(Vec::new()),
        }
    }

    /// Returns those of the paths, given by their mark, that are found on network storage in time.
    /// Each mark has its own thread, so that one whose server is away does not hide the others.
    fn select(&self, below_marks: BTreeMap<PathBuf, BTreeSet<String>>) -> Vec<String> {
        let deadline = Instant::now() + self.timeout;
        let (sender, found) = mpsc::channel();
        for (mark, paths) in below_marks {
            let Some(registered) = self.register(Look { mark, deadline }) else {
                continue;
            };

            let (look, sender) = (self.look, sender.clone());
            let run = move || {
                let _registered = registered;
                for path in paths.into_iter().filter(|path| look(Path::new(path))) {
                    let _ = sender.send(path);
                }
            };
            let thread = std::thread::Builder::new().name("automount".to_owned());
            if let Err(error) = thread.spawn(run) {
                tracing::warn!(%error, "cannot look below an automounter");
            }
        }
        drop(sender);

        let remaining = || deadline.saturating_duration_since(Instant::now());
        std::iter::from_fn(|| found.recv_timeout(remaining()).ok()).collect()
    }

    /// Adds a look, unless an earlier one hangs at the same mark. A server that is away thus delays
    /// one deploy, and not each of its services.
    fn register(&self, look: Look) -> Option<Arc<Look>> {
        let mut running = self.running.lock();
        running.retain(|other| other.strong_count() > 0);

        let hangs = |other: Arc<Look>| other.mark == look.mark && other.deadline <= Instant::now();
        if running.iter().filter_map(Weak::upgrade).any(hangs) {
            return None;
        }

        let look = Arc::new(look);
        running.push(Arc::downgrade(&look));
        Some(look)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Returns looks whose automounters mount nothing.
    fn failing_looks() -> Looks {
        Looks::new(Duration::from_secs(60), |_| false)
    }

    fn strings(paths: &[&str]) -> Vec<String> {
        paths.iter().map(|path| path.to_string()).collect()
    }

    #[test]
    fn only_paths_on_network_file_systems_are_selected() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        symlink(root.join("nas/apps"), root.join("link")).unwrap();
        let mounts = [
            ("", "ext4"),
            ("nas", "nfs4"),
            ("nas/disk", "xfs"),
            ("auto", "autofs"),
            ("auto/mounted", "cifs"),
            ("pool", "fuse.mergerfs"),
            ("gluster", "fuse.glusterfs"),
        ];
        let lines = mounts.map(|(point, fs_type)| {
            format!(
                "1 1 0:1 / {}/{point} rw - {fs_type} source rw",
                root.display()
            )
        });
        let mounts = mount_table::parse_with_automounts(&lines.join("\n"));

        let shared = ["nas", "nas/db", "link/db", "auto/mounted/db", "gluster/db"];
        let local = ["db", "nasty", "nas/disk/db", "auto/idle/db", "pool/db"];
        let paths = |names: &[&str]| -> Vec<String> {
            let paths = names.iter().map(|name| root.join(name));
            paths.map(|path| path.display().to_string()).collect()
        };
        let selected = select_among(&mounts, paths(&[shared, local].concat()), &failing_looks());
        assert_eq!(selected, paths(&shared));
    }

    #[test]
    fn root_of_a_diskless_host_is_local() {
        let mounts = mount_table::parse("1 1 0:1 / / rw - nfs nas:/hosts/a rw");
        assert!(select_among(&mounts, strings(&["/srv/db"]), &failing_looks()).is_empty());
    }

    #[test]
    fn file_system_that_is_never_local_is_shared_and_holds_no_local_backup() {
        // The type and the source, as in the mount table.
        let never_local = [
            "nfs nas:/export",
            "nfs4 nas:/export",
            "cifs //nas/export",
            "smb3 //nas/export",
            "ceph 192.0.2.1:/",
            "fuse.ceph-fuse ceph-fuse",
            "fuse.glusterfs nas:/volume",
            "ocfs2 /dev/drbd0",
            "gfs2 /dev/mapper/shared",
            "lustre 192.0.2.1@tcp:/data",
            "fuse.juicefs JuiceFS:data",
            "fuse.seaweedfs filer:8888:/",
            "fuse.mfs master:9421",
            "fuse mfs#master:9421",
            r"fuse mfs\043master:9421",
            "fuse.sshfs user@nas:",
            "fuse.rclone remote:",
            "fuse.s3fs s3fs",
        ];
        let maybe_local = [
            "ext4 /dev/vdb",
            "virtiofs data",
            "9p data",
            "fuse.mergerfs 1:2",
            "fuse /srv/a#b",
            "fuseblk /dev/vdb1",
        ];

        for entry in never_local.iter().chain(&maybe_local) {
            let mounts = mount_table::parse(&format!("1 1 0:1 / /data rw - {entry} rw"));
            let selected = select_among(&mounts, strings(&["/data/db"]), &failing_looks());
            assert_eq!(!selected.is_empty(), never_local.contains(entry), "{entry}");
            assert!(selected.is_empty() || mounts[0].is_share(), "{entry}");
        }
    }

    const MARKS: &str = "1 1 8:0 / / rw - ext4 /dev/vda rw\n\
                         2 1 0:2 / /away rw - autofs systemd-1 rw,direct\n\
                         3 1 0:3 / /nas rw - autofs systemd-1 rw,direct\n\
                         4 1 0:4 / /usb rw - autofs systemd-1 rw,direct";

    #[test]
    fn idle_automount_is_shared_if_its_file_system_is() {
        let looks = Looks::new(Duration::from_secs(60), |path| !path.starts_with("/usb"));
        let mounts = mount_table::parse_with_automounts(MARKS);

        let paths = strings(&["/nas/wiki", "/usb/db", "/local/db", "/nas"]);
        assert_eq!(select_among(&mounts, paths, &looks), ["/nas/wiki", "/nas"]);
    }

    #[test]
    fn automount_that_hangs_is_local_and_costs_one_thread() {
        static SERVER: Mutex<()> = Mutex::new(());
        let looks = Looks::new(Duration::from_secs(1), |path| {
            if path.starts_with("/away") {
                drop(SERVER.lock());
            }
            true
        });
        let mounts = mount_table::parse_with_automounts(MARKS);

        let _away = SERVER.lock();
        for _ in 0..3 {
            let paths = strings(&["/away/db", "/nas/wiki"]);
            assert_eq!(select_among(&mounts, paths, &looks), ["/nas/wiki"]);
        }

        let running = looks.running.lock();
        let running = running.iter().filter_map(Weak::upgrade);
        assert_eq!(
            running.filter(|it| it.mark == Path::new("/away")).count(),
            1
        );
    }
}
