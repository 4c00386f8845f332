//! Every decoder of this crate by name, for the fuzz target and for the test that replays their corpus.

use std::path::Path;

pub use crate::decoder::Decoder;
use crate::fs::os::OsFs;
use crate::fs::{Fs, read_file, write_atomic};

/// All decoders of this crate.
#[must_use]
pub fn all() -> Vec<Decoder> {
    [
        crate::record::decoders(),
        crate::log::decoders(),
        crate::table::decoders(),
        crate::tree::decoders(),
        crate::store::decoders(),
    ]
    .concat()
}

/// Limits of a decoder's corpus, which every test run reads: the number of files, and their size in bytes.
const FILES_MAX: usize = 40;
const FILE_BYTES_MAX: u64 = 8 << 10;

/// Replays the corpus of each decoder, which is in `{corpus}/{name}`.
///
/// # Errors
/// The first panic; a decoder without a corpus; a seed or a whole corpus that is rejected.
pub fn replay_corpus(list: &[Decoder], corpus: &Path, variations: usize) -> Result<(), String> {
    let fs = OsFs::new();
    for decoder in list {
        let name = decoder.name;
        let dir = corpus.join(decoder.name);
        let mut names = fs.list(&dir).unwrap_or_default();
        names.sort();
        if names.is_empty() || names.len() > FILES_MAX {
            let n = names.len();
            return Err(match n {
                0 => format!("the decoder {name} has no corpus in {}; see tests/README.md", dir.display()),
                _ => format!("{} has {n} files, at most {FILES_MAX} are kept", dir.display()),
            });
        }
        let read = |file: String| {
            let bytes = read_file(&fs, &dir.join(&file), FILE_BYTES_MAX);
            bytes.map(|b| (file.clone(), b)).map_err(|e| format!("{name}/{file}: {e}"))
        };
        let files = names.into_iter().map(read).collect::<Result<Vec<_>, _>>()?;
        if decoder.replay(&files, variations)? == 0 {
            return Err(format!("the decoder {name} accepts nothing of its corpus"));
        }
        let seeds: Vec<_> = (decoder.seeds)().into_iter().map(|s| ("a seed".to_owned(), s)).collect();
        if decoder.replay(&seeds, 0)? != seeds.len() {
            return Err(format!("the decoder {name} refuses what its encoder wrote"));
        }
    }
    Ok(())
}

/// Writes the seeds of each decoder to its corpus, except those above the size limit.
///
/// # Errors
/// Those of the file system.
pub fn write_seeds(list: &[Decoder], corpus: &Path) -> std::io::Result<()> {
    let fs = OsFs::new();
    for decoder in list {
        let dir = corpus.join(decoder.name);
        fs.create_dir_all(&dir)?;
        for (n, seed) in (decoder.seeds)().iter().enumerate().filter(|(_, s)| s.len() as u64 <= FILE_BYTES_MAX) {
            write_atomic(&fs, &dir, &format!("seed-{n}"), seed)?;
        }
    }
    Ok(())
}
