//! Tests that span several identity modules.

mod fuzz;
mod key_files;
