//! Fuzz target of the decoder `epoch_document`.

#![no_main]

mainstay_fuzz::target!("epoch_document");
