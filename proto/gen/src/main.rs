//! Generates `proto/src/generated` from `proto/proto`, without protoc. A test fails if the committed code is not
//! current.

#![expect(clippy::disallowed_methods, reason = "a tool of the build, outside the simulated core")]

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use prost::Message;
use protox::prost_reflect::prost_types::{FileDescriptorProto, FileDescriptorSet};

/// Returns the code for a package in some files, whose services use this codec.
fn code(files: &[FileDescriptorProto], package: &str, codec: &str) -> anyhow::Result<Vec<u8>> {
    let out = std::env::temp_dir().join(format!("mainstay-proto-gen-{}", std::process::id()));
    fs::create_dir_all(&out)?;
    let files = FileDescriptorSet { file: files.to_vec() };
    tonic_prost_build::configure().bytes(".").codec_path(codec).out_dir(&out).compile_fds(files)?;
    let code = fs::read(out.join(format!("{package}.rs"))).context("the generator wrote no file")?;
    fs::remove_dir_all(&out)?;
    Ok(code)
}

/// Encodes descriptors without the comments and their positions.
fn encode(mut descriptors: FileDescriptorSet) -> Vec<u8> {
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    descriptors.encode_to_vec()
}

/// Returns the paths of the generated files and their contents.
fn generate() -> anyhow::Result<Vec<(PathBuf, Vec<u8>)>> {
    const PLAIN: &str = "tonic_prost::ProstCodec";
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let dir = root.join("src/generated");
    let files = ["kv", "admin", "users", "links", "peer"].map(|n| format!("mainstay/v1/{n}.proto"));
    let native = protox::compile(files, [&root.join("proto")])?;
    let (peer, clients) = native.file.split_last().context("there are no files")?;
    // Only nodes check the bytes of each message.
    let checked = code(std::slice::from_ref(peer), "mainstay.v1", "crate::CheckedCodec")?;
    let parts = [code(clients, "mainstay.v1", PLAIN)?, checked];
    let mut generated =
        vec![(dir.join("mainstay.v1.rs"), parts.concat()), (dir.join("mainstay.v1.bin"), encode(native))];

    let files = ["kv", "rpc", "lock", "election"].map(|n| format!("etcd/{n}.proto"));
    let etcd = protox::compile(files, [&root.join("proto")])?;
    for package in etcd.file.iter().map(FileDescriptorProto::package) {
        generated.push((dir.join(format!("{package}.rs")), code(&etcd.file, package, PLAIN)?));
    }
    generated.push((dir.join("etcd.bin"), encode(etcd)));
    Ok(generated)
}

fn main() -> anyhow::Result<()> {
    for (path, fresh) in generate()? {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::write(&path, fresh)?;
        println!("wrote {}", path.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_committed_code_is_current() -> anyhow::Result<()> {
        for (path, fresh) in super::generate()? {
            let current = std::fs::read(&path)? == fresh;
            assert!(current, "{} is not current; run: cargo run --manifest-path proto/gen/Cargo.toml", path.display());
        }
        Ok(())
    }
}
