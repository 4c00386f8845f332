//! Mainstay's gRPC services and messages, generated from the files in `proto/proto`.
//!
//! After changing a `.proto` file, run `cargo run --manifest-path proto/gen/Cargo.toml` and commit the result.

mod checked;
#[doc(hidden)]
pub mod frames;
pub mod typed;

pub use checked::CheckedCodec;

/// Describes all services and messages, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/mainstay.v1.bin");

/// Version 1 of the protocol.
#[allow(
    missing_docs,
    unreachable_pub,
    unused_qualifications,
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
#[rustfmt::skip]
pub mod v1 {
    include!("generated/mainstay.v1.rs");
}

/// The etcd v3 API.
#[allow(
    missing_docs,
    unreachable_pub,
    unused_qualifications,
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
#[rustfmt::skip]
pub mod etcd {
    pub use etcdserverpb::*;
    pub use mvccpb::{Event, KeyValue, event};

    /// Describes all services and messages.
    pub const DESCRIPTORS: &[u8] = include_bytes!("generated/etcd.bin");

    pub mod mvccpb {
        include!("generated/mvccpb.rs");
    }

    pub mod etcdserverpb {
        include!("generated/etcdserverpb.rs");
    }

    pub mod v3lockpb {
        include!("generated/v3lockpb.rs");
    }

    pub mod v3electionpb {
        include!("generated/v3electionpb.rs");
    }
}
