//! Fuzz target of the decoder `forwarded_request`.

#![no_main]

mainstay_fuzz::target!("forwarded_request");
