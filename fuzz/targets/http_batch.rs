//! Fuzz target of the decoder `http_batch`.

#![no_main]

mainstay_fuzz::target!("http_batch");
