//! Fuzz target of the decoder `pipeline_frames`.

#![no_main]

mainstay_fuzz::target!("pipeline_frames");
