//! Checks that each decoder has a corpus.

use std::collections::BTreeSet;
use std::path::Path;

/// Maximum size of all corpora in bytes. Every test run reads them.
const CORPUS_BYTES_MAX: u64 = 300 << 10;

fn names(dir: &Path) -> BTreeSet<String> {
    let name = |e: std::io::Result<std::fs::DirEntry>| e.unwrap().file_name().into_string().unwrap();
    std::fs::read_dir(dir).unwrap().map(name).filter(|n| !n.starts_with('.')).collect()
}

/// Returns the names of all decoders. They are listed in files called `decoders.rs`.
fn decoders(sources: &[(String, String)]) -> BTreeSet<String> {
    let lists = sources.iter().filter(|(file, _)| file.ends_with("/decoders.rs") && file.contains("/src/"));
    let entries = lists.flat_map(|(_, text)| text.split("Decoder::new(").skip(1));
    let name = |entry: &str| entry.trim_start().strip_prefix('"')?.split('"').next().map(str::to_owned);
    entries.map(|e| name(e).unwrap_or_else(|| panic!("the name of a decoder must be a string literal: {e}"))).collect()
}

/// Returns an error for each name that is in only one of the sets.
fn differences(decoders: &BTreeSet<String>, corpora: &BTreeSet<String>) -> Vec<String> {
    let without = decoders.difference(corpora).map(|d| format!("decoder {d} has no corpus"));
    let left = corpora.difference(decoders).map(|t| format!("there is no decoder for corpus {t}"));
    without.chain(left).collect()
}

#[test]
fn missing_decoders_and_missing_corpora_are_reported() {
    let source = |name: &str, text: &str| (name.to_owned(), text.to_owned());
    let found = decoders(&[
        source("engine/src/log/decoders.rs", "vec![Decoder::new(\"a\", run, || vec![]), Decoder::new(\n    \"b\","),
        source("backup/src/decoders.rs", "Decoder::new(\"c\", run, seeds)"),
        source("engine/tests/corpus.rs", "Decoder::new(\"no list\", run, seeds)"),
    ]);
    let names = |all: &[&str]| all.iter().map(|n| (*n).to_owned()).collect::<BTreeSet<_>>();
    assert_eq!(found, names(&["a", "b", "c"]));
    assert!(differences(&found, &found).is_empty());
    let wrong = differences(&found, &names(&["a", "b", "gone"]));
    assert_eq!(wrong, ["decoder c has no corpus", "there is no decoder for corpus gone"]);
}

#[test]
fn every_decoder_has_a_corpus() {
    let fuzz = crate::root().join("fuzz");
    let corpus = names(&fuzz.join("corpus"));
    let wrong = differences(&decoders(&crate::sources()), &corpus);
    assert!(wrong.is_empty(), "{wrong:?}; see tests/README.md");
    let bytes = |dir: &String| -> u64 {
        let files = std::fs::read_dir(fuzz.join("corpus").join(dir)).unwrap();
        files.map(|f| f.unwrap().metadata().unwrap().len()).sum()
    };
    let total: u64 = corpus.iter().map(bytes).sum();
    assert!(total <= CORPUS_BYTES_MAX, "the corpus has {total} bytes");
}
