//! Fuzz target of the decoder `owner_document`.

#![no_main]

mainstay_fuzz::target!("owner_document");
