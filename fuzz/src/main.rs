//! Runs the decoder that `MAINSTAY_DECODER` names under the fuzzer.
//!
//! Normal tests run the same decoders on the corpus: `engine/tests/corpus.rs`, `backup/src/tests/corpus.rs`,
//! `replication/src/decoders.rs` and `server/node/src/protocols/decoders.rs`.

#![no_main]

use mainstay_engine::decoders::Decoder;

fn selected() -> Decoder {
    let all = [
        mainstay_engine::decoders::all(),
        mainstay_backup::decoders::all(),
        mainstay_replication::decoders::all(),
        #[cfg(feature = "server")]
        mainstay::protocols::decoders::all(),
    ]
    .concat();
    let names: Vec<_> = all.iter().map(|decoder| decoder.name).collect();
    let name = std::env::var("MAINSTAY_DECODER").unwrap_or_default();
    all.into_iter().find(|decoder| decoder.name == name).unwrap_or_else(|| {
        eprintln!("set MAINSTAY_DECODER to one of: {}", names.join(", "));
        eprintln!("the decoders of the server need --features server");
        std::process::exit(2)
    })
}

thread_local! {
    static DECODER: Decoder = selected();
}

// A wrong name ends the process before the first input, so that the fuzzer does not take it for a crash.
libfuzzer_sys::fuzz_target!(init: DECODER.with(|_| ()), |bytes: &[u8]| DECODER.with(|decoder| _ = (decoder.run)(bytes)));
