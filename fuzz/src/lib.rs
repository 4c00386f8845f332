//! Runs the decoders of all crates under the fuzzer. Each fuzz target only names a decoder.
//!
//! Normal tests run the same decoders on the corpus: `engine/tests/corpus.rs`, `backup/src/tests/corpus.rs`,
//! `replication/src/decoders.rs` and `server/node/src/protocols/decoders.rs`.

use mainstay_engine::decoders::{Decoder, run};

/// Returns all decoders.
#[must_use]
pub fn decoders() -> Vec<Decoder> {
    [
        mainstay_engine::decoders::all(),
        mainstay_backup::decoders::all(),
        mainstay_replication::decoders::all(),
        #[cfg(feature = "server")]
        mainstay::protocols::decoders::all(),
    ]
    .concat()
}

/// Runs the decoder `name` on `bytes`.
///
/// # Panics
/// There is no such decoder, or the decoder has a bug.
pub fn decode(name: &str, bytes: &[u8]) {
    thread_local! {
        static ALL: Vec<Decoder> = decoders();
    }
    ALL.with(|all| run(all, name, bytes));
}

/// Defines the fuzz target of the decoder `$name`.
#[macro_export]
macro_rules! target {
    ($name:literal) => {
        libfuzzer_sys::fuzz_target!(|bytes: &[u8]| $crate::decode($name, bytes));
    };
}
