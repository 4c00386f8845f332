//! An empty library whose manifest names the features that the tests add to the dependencies of the product.
//!
//! Cargo compiles a crate again for each set of features, and then everything that depends on it. This package is a default
//! member, so `cargo build` and `cargo test --workspace` use the same sets. `tests/tidy` checks that.
//!
//! These features do not change what the product does. `cargo install` and `cargo build -p mainstay` leave them out.

// Cargo warns of a dependency that no code names.
use idna as _;
use mainstay_tasks as _;
use regex as _;
