//! Fuzz target of the decoder `http2_headers`.

#![no_main]

mainstay_fuzz::target!("http2_headers");
