//! Coverage-guided fuzzing of tests, which the library and `swarm-db` both include.
//!
//! A fuzz target is a test named `fuzz_*` that calls [`run`]. Normally it checks only its seeds and
//! the past findings in `tests/data/fuzz`. `make fuzz` instruments the tests and passes each target
//! to libFuzzer.

use std::fs;

/// Calls `target`, which panics on a fault, with the seeds and with the files in
/// `tests/data/fuzz/NAME`. Under `make fuzz`, continues with generated inputs and never returns.
pub(crate) fn run(name: &str, mut seeds: Vec<Vec<u8>>, mut target: impl FnMut(&[u8]) + 'static) {
    let findings = fs::read_dir(format!("tests/data/fuzz/{name}"));
    for file in findings.into_iter().flatten() {
        seeds.push(fs::read(file.unwrap().path()).unwrap());
    }
    for seed in &seeds {
        target(seed);
    }
    #[cfg(feature = "fuzz")]
    if let Ok(dir) = std::env::var("SWARM_FUZZ_DIR") {
        libfuzzer::run(&dir, &seeds, Box::leak(Box::new(target)));
    }
}

#[cfg(feature = "fuzz")]
mod libfuzzer {
    use std::cell::Cell;
    use std::ffi::{CString, c_char, c_int};

    type Target = &'static mut dyn FnMut(&[u8]);

    thread_local! {
        static TARGET: Cell<Option<Target>> = const { Cell::new(None) };
    }

    // Defines `LLVMFuzzerTestOneInput`, and makes a panic on any thread abort the process.
    libfuzzer_sys::fuzz_target!(|input: &[u8]| {
        let target = TARGET.take().expect("a target is set");
        target(input);
        TARGET.set(Some(target));
    });

    type Callback = unsafe extern "C" fn(*const u8, usize) -> c_int;

    unsafe extern "C" {
        fn LLVMFuzzerTestOneInput(data: *const u8, size: usize) -> c_int;
        fn LLVMFuzzerRunDriver(argc: *mut c_int, argv: *mut *mut *mut c_char, f: Callback)
        -> c_int;
    }

    /// Adds the seeds to the corpus in `dir` and fuzzes with the flags in `SWARM_FUZZ_FLAGS`.
    pub(super) fn run(dir: &str, seeds: &[Vec<u8>], target: Target) {
        for (number, seed) in seeds.iter().enumerate() {
            std::fs::write(format!("{dir}/seed-{number}"), seed).unwrap();
        }
        TARGET.set(Some(target));
        let flags = std::env::var("SWARM_FUZZ_FLAGS").unwrap_or_default();
        let args = ["fuzz", dir].into_iter().chain(flags.lines());
        let mut args: Vec<_> = args
            .map(|arg| CString::new(arg).unwrap().into_raw())
            .collect();
        let mut count = args.len() as c_int;
        args.push(std::ptr::null_mut());
        let mut args = args.as_mut_ptr();
        // SAFETY: `args` points to `count` C strings, which outlive the call.
        let code = unsafe { LLVMFuzzerRunDriver(&mut count, &mut args, LLVMFuzzerTestOneInput) };
        assert_eq!(code, 0);
    }
}
