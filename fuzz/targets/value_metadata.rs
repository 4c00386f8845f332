//! Fuzz target of the decoder `value_metadata`.

#![no_main]

mainstay_fuzz::target!("value_metadata");
