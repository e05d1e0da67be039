//! The cost of `swarmd proxy`, in front of a server that does no work.
//!
//! Goals: under 1 ms added per request, under 10 MB of anonymous memory when idle, and no growth
//! while 200 MB are streamed in either direction.

#[path = "../tests/harness/mod.rs"]
mod harness;

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use harness::process::memory_mb;
use harness::{pair, swarmd};

const REQUESTS: usize = 2000;
const STREAM_BYTES: u64 = 200_000_000;
/// Makes the receiver of a stream slower than its sender, so that a proxy without backpressure grows.
const PAUSE_PER_MB: Duration = Duration::from_millis(5);

/// Reads a stream to its end, and calls `observe` after each megabyte. Returns its length.
fn drain(mut stream: impl io::Read, mut observe: impl FnMut()) -> io::Result<u64> {
    let mut received = 0;
    while let count @ 1.. = io::copy(&mut stream.by_ref().take(1_000_000), &mut io::sink())? {
        received += count;
        if count == 1_000_000 {
            observe();
            std::thread::sleep(PAUSE_PER_MB);
        }
    }
    Ok(received)
}

/// Reads the body of a request, and answers with as many bytes as its header `Download` asks for.
fn respond(stream: UnixStream) -> io::Result<()> {
    let mut reader = BufReader::new(&stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let header = |name: &str| -> u64 {
        let value = |line: &String| line.to_lowercase().strip_prefix(name)?.parse().ok();
        head.iter().find_map(value).unwrap_or(0)
    };
    drain(reader.take(header("content-length: ")), || {})?;
    let bytes = header("download: ");
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {bytes}\r\n\r\n");
    (&stream).write_all(head.as_bytes())?;
    io::copy(&mut io::repeat(0).take(bytes), &mut &stream).map(drop)
}

/// Sends `up` bytes to `path` and receives `down` bytes. Calls `observe` after each megabyte.
fn exchange(
    socket: &Path,
    path: &str,
    (up, down): (u64, u64),
    mut observe: impl FnMut(),
) -> io::Result<Duration> {
    let start = Instant::now();
    let mut stream = UnixStream::connect(socket)?;
    let head = format!(
        "POST {path} HTTP/1.1\r\nConnection: close\r\nContent-Length: {up}\r\n\
         Download: {down}\r\n\r\n"
    );
    stream.write_all(head.as_bytes())?;
    for _ in 0..up / 1_000_000 {
        io::copy(&mut io::repeat(0).take(1_000_000), &mut stream)?;
        observe();
    }
    let received = drain(&stream, observe)?;
    assert!(received > down, "the response was cut short");
    Ok(start.elapsed())
}

fn main() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let (engine, front) = (dir.path().join("engine"), dir.path().join("proxy"));
    let listener = UnixListener::bind(&engine)?;
    std::thread::spawn(move || listener.incoming().flatten().map(respond).for_each(drop));
    let proxy = pair::start_proxy(Command::new(swarmd::program()), &front, &engine, &engine);
    let anonymous_mb = || memory_mb(proxy.0.id(), "RssAnon");
    // A swarm route costs two requests, because the proxy probes the manager first.
    for (name, socket, path) in [
        ("direct", &engine, "/build"),
        ("Engine route", &front, "/build"),
        ("swarm route", &front, "/configs/create"),
    ] {
        let times = (0..REQUESTS).map(|_| exchange(socket, path, (0, 1000), || {}));
        let mut times = times.collect::<io::Result<Vec<_>>>()?;
        times.sort();
        let (median, p99) = (times[REQUESTS / 2], times[REQUESTS * 99 / 100]);
        println!("{name}: median {median:?}, p99 {p99:?}");
    }
    println!("idle: {:.1} MB anonymous", anonymous_mb());
    for (name, bytes) in [("up", (STREAM_BYTES, 0)), ("down", (0, STREAM_BYTES))] {
        let mut peak = 0.0;
        exchange(&front, "/build", bytes, || peak = anonymous_mb().max(peak))?;
        println!("200 MB {name}: at most {peak:.1} MB anonymous");
    }
    Ok(())
}
