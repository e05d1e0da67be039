//! A pseudo-terminal, for what a program prints when a person runs it.

use std::ffi::CStr;
use std::fs::File;
use std::io::Read as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::{Command, Stdio};

/// Runs `command` with its output on a colour terminal of 80 columns. Returns all that it printed,
/// with LF as the end of a line. `variables` are the only ones that choose colours.
pub fn run_on_terminal(mut command: Command, variables: &[(&str, &str)]) -> String {
    let (mut screen, terminal) = open_terminal();
    for name in ["NO_COLOR", "CLICOLOR", "CLICOLOR_FORCE"] {
        command.env_remove(name);
    }
    command.env("TERM", "xterm").envs(variables.iter().copied());
    command.stdin(Stdio::null());
    command.stdout(terminal.try_clone().unwrap());
    let mut child = command.stderr(terminal).spawn().unwrap();
    drop(command);

    // Linux ends the output with EIO, once the program's side has been closed.
    let mut output = Vec::new();
    let end = screen.read_to_end(&mut output).unwrap_err();
    assert_eq!(end.raw_os_error(), Some(libc::EIO));
    child.wait().unwrap();
    String::from_utf8(output).unwrap().replace("\r\n", "\n")
}

/// Returns the side from which the output is read, and the program's side. Unlike `openpty`, this
/// keeps the children of other tests from inheriting them.
fn open_terminal() -> (File, File) {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_NOCTTY);
    let screen = options.open("/dev/ptmx").unwrap();

    let size = libc::winsize {
        ws_row: 24,
        ws_col: 80,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    let (fd, mut name) = (screen.as_raw_fd(), [0u8; 64]);
    // SAFETY: The descriptor is open, and both pointers are valid for the given sizes.
    let results = unsafe {
        [
            libc::unlockpt(fd),
            libc::ioctl(fd, libc::TIOCSWINSZ, &raw const size),
            libc::ptsname_r(fd, name.as_mut_ptr().cast(), name.len()),
        ]
    };
    assert_eq!(results, [0; 3]);

    let name = CStr::from_bytes_until_nul(&name).unwrap().to_str().unwrap();
    (screen, options.open(name).unwrap())
}
