//! Certificate files that are renewed while a client runs.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

/// Minimum time between two polls of the files.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of one PEM file.
const BYTES_MAX: u64 = 1 << 20;

pub(crate) struct PemFiles {
    paths: Vec<PathBuf>,
    read_at: Instant,
    /// The last contents that could be used.
    pub(crate) contents: Vec<Vec<u8>>,
    /// Number of times that `contents` has changed.
    pub(crate) version: u64,
}

impl PemFiles {
    pub(crate) fn read(paths: &[&Path]) -> io::Result<Self> {
        let paths: Vec<_> = paths.iter().map(PathBuf::from).collect();
        Ok(Self { contents: read_all(&paths)?, paths, read_at: Instant::now(), version: 0 })
    }

    /// Reads the files again from time to time. They are replaced one by one, so this ignores contents that are not usable.
    pub(crate) fn refresh(&mut self, is_usable: impl Fn(&[Vec<u8>]) -> bool) {
        if self.read_at.elapsed() < INTERVAL {
            return;
        }
        self.read_at = Instant::now();
        if let Some(new) = read_all(&self.paths).ok().filter(|new| *new != self.contents && is_usable(new)) {
            self.contents = new;
            self.version += 1;
        }
    }
}

fn read_all(paths: &[PathBuf]) -> io::Result<Vec<Vec<u8>>> {
    let named = |path: &Path, e: io::Error| io::Error::new(e.kind(), format!("cannot read {}: {e}", path.display()));
    paths.iter().map(|path| read(path).map_err(|e| named(path, e))).collect()
}

#[expect(clippy::disallowed_methods, reason = "the application's files, not those of a store")]
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    let pem = ascii(&bytes);
    if bytes.len() as u64 > BYTES_MAX || !String::from_utf8_lossy(&pem).contains("-----END ") {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is not a certificate or key in PEM format"));
    }
    Ok(pem)
}

/// Converts UTF-16 and removes byte order marks, also where several files were joined. All that counts in PEM is ASCII.
pub(crate) fn ascii(pem: &[u8]) -> Vec<u8> {
    pem.iter().copied().filter(|byte| (1..0x80).contains(byte)).collect()
}
