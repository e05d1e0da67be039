//! Streams of tar archives: their comparison, and the watch over their progress.

use std::io::{self, BufRead as _, BufReader, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
use axum::body::{Body, Bytes};
use bytes::Buf as _;
use http_body_util::BodyExt as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use swarm_manager::cli::progress::ByteProgress;

/// Time without a byte after which a link counts as cut.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// Number of pieces of an archive that wait in memory. An Engine sends pieces of 32 KiB.
const QUEUED_PIECES_MAX: usize = 64;

/// The number of bytes that have passed in one step of a move.
#[derive(Clone, Default)]
pub struct Meter(Arc<AtomicU64>);

impl Meter {
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns a stream with the same content, whose bytes are counted.
    pub fn count(&self, body: Body) -> Body {
        let meter = self.clone();
        Body::new(body.map_frame(move |frame| {
            fail::fail_point!("move::piece");
            let length = frame.data_ref().map_or(0, Bytes::len);
            meter.0.fetch_add(length as u64, Ordering::Relaxed);
            frame
        }))
    }

    /// Shows a progress bar during `work`, and gives up if the count stands still.
    pub async fn watch<T>(
        &self,
        step: &str,
        expected: u64,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let progress = ByteProgress::start();
        let watch = async {
            let mut last = (self.bytes(), Instant::now());
            while last.1.elapsed() < STALL_TIMEOUT {
                tokio::time::sleep(REDRAW_INTERVAL).await;
                let done = self.bytes();
                progress.show(step, done, expected.max(done));
                if done != last.0 {
                    last = (done, Instant::now());
                }
            }
            bail!("no data has passed for a minute; check the links to both nodes")
        };
        let result = tokio::select! { biased; result = work => result, stall = watch => stall };
        progress.finish();
        result
    }
}

/// The blocking end of a stream.
struct Reader {
    pieces: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            match self.pieces.blocking_recv() {
                Some(piece) => self.current = piece,
                None => return Ok(0),
            }
        }
        let length = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

/// Returns a reader of a stream, and the future that feeds it until either side ends.
fn reader_of(mut body: Body) -> (Reader, impl Future<Output = anyhow::Result<()>>) {
    let (sender, pieces) = mpsc::channel(QUEUED_PIECES_MAX);
    let feed = async move {
        while let Some(frame) = body.frame().await {
            let piece = frame.context("an archive was cut short")?.into_data();
            if sender.send(piece.unwrap_or_default()).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    let current = Bytes::new();
    (Reader { pieces, current }, feed)
}

async fn in_thread<T: Send + 'static>(
    read: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    tokio::task::spawn_blocking(read)
        .await?
        .context("an archive is damaged")
}

/// Returns true if the archive of a directory has anything in it.
pub async fn has_entries(body: Body) -> anyhow::Result<bool> {
    let (reader, feed) = reader_of(body);
    let search = in_thread(|| {
        let mut archive = tar::Archive::new(reader);
        if entries(&mut archive)?.nth(1).transpose()?.is_some() {
            return Ok(true);
        }
        drain(archive).map(|()| false)
    });
    Ok(tokio::try_join!(feed, search)?.1)
}

/// Returns the first path at which two archives differ, without the name of their root.
pub async fn first_difference(original: Body, copy: Body) -> anyhow::Result<Option<PathBuf>> {
    let (original, feed_original) = reader_of(original);
    let (copy, feed_copy) = reader_of(copy);
    let comparison = in_thread(|| compare(original, copy));
    Ok(tokio::try_join!(feed_original, feed_copy, comparison)?.2)
}

/// Compares names, kinds, modes, owners, links and contents. Engines list files in the order of their
/// names. They round times in different ways, and look up the names of owners on their own host.
fn compare(original: impl Read, copy: impl Read) -> io::Result<Option<PathBuf>> {
    let (mut original, mut copy) = (tar::Archive::new(original), tar::Archive::new(copy));
    let (mut ours, mut theirs) = (entries(&mut original)?, entries(&mut copy)?);
    let below_root = |path: &std::path::Path| Some(PathBuf::from_iter(path.iter().skip(1)));
    loop {
        match (ours.next().transpose()?, theirs.next().transpose()?) {
            (None, None) => break,
            (Some(only), None) => return Ok(below_root(&only.path()?)),
            (None, Some(only)) => return Ok(below_root(&only.path()?)),
            (Some(mut a), Some(mut b)) => {
                if describe(&a)? != describe(&b)? || !has_same_content(&mut a, &mut b)? {
                    return Ok(below_root(&a.path()?.min(b.path()?)));
                }
            }
        }
    }

    drop((ours, theirs));
    drain(original).and(drain(copy)).map(|()| None)
}

/// Iterates over the entries, except for the `lost+found` that a disk of its own has.
fn entries<R: Read>(
    archive: &mut tar::Archive<R>,
) -> io::Result<impl Iterator<Item = io::Result<tar::Entry<'_, R>>>> {
    let is_lost = |entry: &tar::Entry<'_, R>| {
        let path = entry.path();
        path.is_ok_and(|path| path.iter().nth(1).is_some_and(|name| name == "lost+found"))
    };
    Ok(archive
        .entries()?
        .filter(move |entry| !entry.as_ref().is_ok_and(is_lost)))
}

type Description = (Vec<u8>, Option<Vec<u8>>, tar::EntryType, [u64; 4]);

fn describe(entry: &tar::Entry<'_, impl Read>) -> io::Result<Description> {
    // Engine 20.10 repeats the kind of the file in its mode.
    let header = entry.header();
    let numbers = [
        u64::from(header.mode()? & 0o7777),
        header.uid()?,
        header.gid()?,
        entry.size(),
    ];
    let link = entry.link_name_bytes().map(Vec::from);
    Ok((
        entry.path_bytes().into(),
        link,
        header.entry_type(),
        numbers,
    ))
}

fn has_same_content<R: Read>(a: &mut tar::Entry<'_, R>, b: impl Read) -> io::Result<bool> {
    let capacity = a.size().clamp(1, 64 << 10) as usize;
    let (mut a, mut b) = (
        BufReader::with_capacity(capacity, a),
        BufReader::with_capacity(capacity, b),
    );
    loop {
        let (ours, theirs) = (a.fill_buf()?, b.fill_buf()?);
        let length = ours.len().min(theirs.len());
        if length == 0 || ours[..length] != theirs[..length] {
            return Ok(ours.is_empty() && theirs.is_empty());
        }
        a.consume(length);
        b.consume(length);
    }
}

/// Reads the padding after the last entry, so that the connection can serve another request.
fn drain(archive: tar::Archive<impl Read>) -> io::Result<()> {
    io::copy(&mut archive.into_inner(), &mut io::sink()).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A path, a mode, an owner and the content.
    type File<'a> = (&'a str, u32, u64, &'a [u8]);

    fn archive(files: &[File], mtime: u64) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (path, mode, owner, content) in [("data/", 0o700, 0, &[][..])].iter().chain(files) {
            let mut header = tar::Header::new_gnu();
            header.set_mode(*mode);
            header.set_uid(*owner);
            header.set_gid(0);
            header.set_mtime(mtime);
            header.set_size(content.len() as u64);
            builder.append_data(&mut header, path, *content).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[tokio::test]
    async fn comparison_names_the_first_file_that_differs() {
        let large = vec![7; 200_000];
        let flipped = [&large[1..], &[8]].concat();
        let (a, b): (File, File) = (("data/a", 0o600, 999, &large), ("data/b", 0o600, 999, b""));
        let cases: [(&[File], Option<&str>); 7] = [
            (&[a, ("data/b", 0o100600, 999, b"")], None),
            (&[a, b, ("data/lost+found/x", 0, 0, b"x")], None),
            (&[("data/a", 0o600, 999, &flipped), b], Some("a")),
            (&[a, ("data/b", 0o644, 999, b"")], Some("b")),
            (&[a, ("data/b", 0o600, 0, b"")], Some("b")),
            (&[b], Some("a")),
            (&[a, b, ("data/c", 0o600, 999, b"")], Some("c")),
        ];
        for (files, expected) in cases {
            let found = first_difference(archive(&[a, b], 1).into(), archive(files, 2).into());
            assert_eq!(found.await.unwrap(), expected.map(PathBuf::from));
        }

        let mut cut = archive(&[a], 1);
        cut.truncate(100_000);
        assert!(
            first_difference(cut.clone().into(), cut.into())
                .await
                .is_err()
        );
    }

    #[tokio::test]
    async fn new_disk_counts_as_empty() {
        let has = async |files: &[File]| has_entries(archive(files, 0).into()).await.unwrap();
        assert!(!has(&[("data/lost+found/", 0o700, 0, b"")]).await);
        assert!(has(&[("data/PG_VERSION", 0o600, 0, b"")]).await);
    }

    #[tokio::test(start_paused = true)]
    async fn stream_that_stands_still_is_given_up() {
        let meter = Meter::default();
        let stuck = meter
            .watch::<()>("copying", 1, std::future::pending())
            .await;
        assert!(
            stuck
                .unwrap_err()
                .to_string()
                .starts_with("no data has passed")
        );
    }
}
