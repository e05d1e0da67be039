//! Tests that span several identity modules.

mod fuzz;
