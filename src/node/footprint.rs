//! Memory that only the start of a node needed.
//!
//! A start runs through most of the program, and the kernel counts its text as the node's memory from then on,
//! although an idle node uses little of it. It is let go once; what runs again is still in the page cache.

use std::io;
use std::ops::Range;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tracing::debug;

/// By then a node has founded, joined or found its cluster.
const START: Duration = Duration::from_secs(10);

/// Waits for the end of the start, and lets go of what it needed.
pub async fn release_after_start(cancel: CancellationToken) {
    let start = tokio::time::sleep(START);
    if cancel.run_until_cancelled(start).await.is_some()
        && let Err(failure) = release_text()
    {
        debug!(%failure, "the text that only the start needed stays in memory");
    }
}

fn release_text() -> io::Result<()> {
    let maps = std::fs::read_to_string("/proc/self/maps")?;
    for text in maps.lines().filter_map(text_of_a_file) {
        // SAFETY: the range is mapped from a file and was never written to, so that the kernel reads the very same
        // bytes again when they are needed, also for a thread that is running them now.
        let answer =
            unsafe { libc::madvise(text.start as *mut _, text.len(), libc::MADV_DONTNEED) };
        if answer != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// The addresses in a line of `/proc/<pid>/maps`, if it is about program text that came from a file.
fn text_of_a_file(line: &str) -> Option<Range<usize>> {
    let mut fields = line.split_ascii_whitespace();
    let (begin, end) = fields.next()?.split_once('-')?;
    let is_text = fields.next()? == "r-xp" && fields.nth(3)?.starts_with('/');
    let address = |text| usize::from_str_radix(text, 16).ok();
    is_text.then_some(address(begin)?..address(end)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Kilobytes of files that are mapped and counted as this process's memory.
    fn mapped_kb() -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with("RssFile:"));
        let size = line.unwrap().split_ascii_whitespace().nth(1);
        size.unwrap().parse().unwrap()
    }

    #[test]
    fn text_is_let_go_and_still_runs() {
        let before = mapped_kb();
        release_text().unwrap();
        let after = mapped_kb();
        assert!(after < before, "{before} kB, then {after} kB");
    }

    #[test]
    fn only_text_of_files_counts() {
        let text = "5581c2400000-5581c2a00000 r-xp 0068f000 fe:00 393 /usr/bin/swarmd";
        assert_eq!(
            text_of_a_file(text),
            Some(0x5581_c240_0000..0x5581_c2a0_0000)
        );
        for line in [
            "5581c2400000-5581c2a00000 rw-p 0068f000 fe:00 393 /usr/bin/swarmd",
            "7ffe3b9f2000-7ffe3b9f4000 r-xp 00000000 00:00 0 [vdso]",
            "7f2d3c000000-7f2d3c021000 r-xp 00000000 00:00 0",
            "garbage",
        ] {
            assert_eq!(text_of_a_file(line), None, "{line}");
        }
    }
}
