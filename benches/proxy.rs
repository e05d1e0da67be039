//! The cost of `swarmd proxy`, in front of a server that does no work.
//!
//! Goals: under 1 ms added per request, under 10 MB of anonymous memory when idle, and no growth
//! while 200 MB are streamed.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const REQUESTS: usize = 2000;
const STREAM_BYTES: u64 = 200_000_000;

/// Answers `GET /N` with N bytes.
fn respond(mut stream: UnixStream) -> io::Result<()> {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split(['/', ' ']).nth(2));
    let bytes = path.and_then(|text| text.parse().ok()).unwrap_or(0);
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {bytes}\r\n\r\n");
    stream.write_all(head.as_bytes())?;
    io::copy(&mut io::repeat(0).take(bytes), &mut stream).map(drop)
}

/// Requests `bytes` bytes, and calls `observe` after each megabyte.
fn get(socket: &Path, bytes: u64, mut observe: impl FnMut()) -> io::Result<Duration> {
    let start = Instant::now();
    let mut stream = UnixStream::connect(socket)?;
    stream.write_all(format!("GET /{bytes} HTTP/1.1\r\nConnection: close\r\n\r\n").as_bytes())?;
    let mut received = 0;
    while let count @ 1.. = io::copy(&mut (&stream).take(1_000_000), &mut io::sink())? {
        received += count;
        observe();
    }
    assert!(received > bytes, "the response was cut short");
    Ok(start.elapsed())
}

fn anonymous_mb(pid: u32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("read status");
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kb = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
    kb.expect("parse RssAnon") / 1024.0
}

fn main() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let (engine, front) = (dir.path().join("engine"), dir.path().join("proxy"));
    let listener = UnixListener::bind(&engine)?;
    std::thread::spawn(move || listener.incoming().flatten().map(respond).for_each(drop));
    let mut proxy = Command::new(env!("CARGO_BIN_EXE_swarmd"))
        .args(["proxy", "--manager", "/nonexistent", "--listen"])
        .arg(&front)
        .arg("--engine")
        .arg(&engine)
        .spawn()?;
    while !front.exists() {
        assert!(proxy.try_wait()?.is_none(), "the proxy has exited");
        std::thread::sleep(Duration::from_millis(10));
    }
    for (name, socket) in [("direct", &engine), ("proxied", &front)] {
        let times = (0..REQUESTS).map(|_| get(socket, 1000, || {}));
        let mut times = times.collect::<io::Result<Vec<_>>>()?;
        times.sort();
        let (median, p99) = (times[REQUESTS / 2], times[REQUESTS * 99 / 100]);
        println!("{name}: median {median:?}, p99 {p99:?}");
    }
    println!("idle: {:.1} MB anonymous", anonymous_mb(proxy.id()));
    let mut peak = 0.0;
    let time = get(&front, STREAM_BYTES, || {
        peak = anonymous_mb(proxy.id()).max(peak)
    })?;
    println!("200 MB: {time:?}, at most {peak:.1} MB anonymous");
    proxy.kill()?;
    proxy.wait().map(drop)
}
