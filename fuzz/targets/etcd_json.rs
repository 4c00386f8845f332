//! Fuzz target of the decoder `etcd_json`.

#![no_main]

mainstay_fuzz::target!("etcd_json");
