//! Fuzz target of the decoder `scrub_progress`.

#![no_main]

mainstay_fuzz::target!("scrub_progress");
