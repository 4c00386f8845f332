//! A queue that returns its items in key order, and needs bounded memory \[I12\].
//!
//! What does not fit goes to the disk as plain text. So its files have no name: nobody else can open them, and they vanish however the
//! process ends.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};

use anyhow::Context;

/// Memory for items, and what each one costs besides its bytes.
const MEMORY_BYTES: usize = 16 << 20;
const ITEM_BYTES: usize = 160;
/// Number of files at which all of them are merged into one.
const FILES_MAX: usize = 128;
const BUFFER_BYTES: usize = 64 << 10;

/// The place of an item in the order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) key: Vec<u8>,
    /// Orders the items of one key.
    pub(super) rank: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Item {
    pub(super) place: Place,
    pub(super) payload: Vec<u8>,
}

/// Orders the files by their first items.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FilePlace {
    place: Place,
    /// The number of the file, which tells equal places apart.
    number: u64,
}

/// The items of one file, in order. The first one is in memory.
#[derive(Debug)]
struct SortedFile {
    payload: Vec<u8>,
    rest: BufReader<File>,
}

#[derive(Debug)]
pub(super) struct SpillQueue {
    memory: BTreeMap<Place, Vec<u8>>,
    bytes: usize,
    bytes_max: usize,
    files: BTreeMap<FilePlace, SortedFile>,
    files_created: u64,
}

impl Default for SpillQueue {
    fn default() -> Self {
        Self { memory: BTreeMap::new(), bytes: 0, bytes_max: MEMORY_BYTES, files: BTreeMap::new(), files_created: 0 }
    }
}

const fn cost(place: &Place, payload: &[u8]) -> usize {
    ITEM_BYTES + place.key.len() + place.rank.len() + payload.len()
}

pub(super) fn with_advice<T>(result: io::Result<T>) -> anyhow::Result<T> {
    let directory = std::env::temp_dir;
    result.with_context(|| {
        format!("cannot use a temporary file in {}; set TMPDIR to another directory", directory().display())
    })
}

impl SpillQueue {
    /// Adds an item. It may replace an earlier one with the same place.
    pub(super) fn push(&mut self, Item { place, payload }: Item) -> anyhow::Result<()> {
        let place_bytes = cost(&place, &[]);
        self.bytes += place_bytes + payload.len();
        if let Some(replaced) = self.memory.insert(place, payload) {
            self.bytes -= place_bytes + replaced.len();
        }
        if self.bytes > self.bytes_max {
            with_advice(self.spill())?;
        }
        Ok(())
    }

    /// Returns the key of the first item.
    pub(super) fn first_key(&self) -> Option<&[u8]> {
        let in_memory = self.memory.keys().next();
        let in_file = self.files.keys().next().map(|file| &file.place);
        in_memory.into_iter().chain(in_file).min().map(|place| &place.key[..])
    }

    /// Removes the first item.
    pub(super) fn pop(&mut self) -> anyhow::Result<Option<Item>> {
        with_advice(self.take_first())
    }

    fn take_first(&mut self) -> io::Result<Option<Item>> {
        let in_memory = self.memory.keys().next();
        let first_file =
            self.files.first_entry().filter(|file| in_memory.is_none_or(|place| file.key().place < *place));
        let Some((FilePlace { place, number }, SortedFile { payload, rest })) =
            first_file.map(|file| file.remove_entry())
        else {
            return Ok(self.take_from_memory());
        };
        self.continue_file(number, rest)?;
        Ok(Some(Item { place, payload }))
    }

    fn take_from_memory(&mut self) -> Option<Item> {
        let (place, payload) = self.memory.pop_first()?;
        self.bytes -= cost(&place, &payload);
        Some(Item { place, payload })
    }

    fn spill(&mut self) -> io::Result<()> {
        let merges_files = self.files.len() >= FILES_MAX;
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, tempfile::tempfile()?);
        while let Some(item) = if merges_files { self.take_first()? } else { self.take_from_memory() } {
            for part in [item.place.key, item.place.rank, item.payload] {
                out.write_all(&u32::try_from(part.len()).map_err(io::Error::other)?.to_le_bytes())?;
                out.write_all(&part)?;
            }
        }
        let mut file = out.into_inner()?;
        file.rewind()?;
        self.files_created += 1;
        self.continue_file(self.files_created, BufReader::with_capacity(BUFFER_BYTES, file))
    }

    /// Reads the next item of a file, or closes the file at its end.
    fn continue_file(&mut self, number: u64, mut rest: BufReader<File>) -> io::Result<()> {
        if rest.fill_buf()?.is_empty() {
            return Ok(());
        }
        let key = read_part(&mut rest)?;
        let rank = read_part(&mut rest)?;
        let payload = read_part(&mut rest)?;
        self.files.insert(FilePlace { place: Place { key, rank }, number }, SortedFile { payload, rest });
        Ok(())
    }
}

fn read_part(file: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    file.read_exact(&mut length)?;
    let mut part = vec![0; u32::from_le_bytes(length) as usize];
    file.read_exact(&mut part)?;
    Ok(part)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mainstay_engine::rng::{Rng, SeededRng};

    use super::*;

    #[test]
    fn items_come_in_order_however_many_were_spilled() {
        let rng = SeededRng::new(mainstay_tasks::sim::seeds::one(0));
        let mut queue = SpillQueue { bytes_max: 10 * ITEM_BYTES, ..SpillQueue::default() };
        let mut model = BTreeSet::new();
        for step in 0..10_000_u64 {
            if step < 6000 && rng.below(4) > 0 {
                let place = Place { key: rng.below(500).to_string().into(), rank: step.to_be_bytes().into() };
                model.insert(place.clone());
                queue.push(Item { payload: place.key.clone(), place }).unwrap();
                assert!(queue.bytes <= queue.bytes_max && queue.files.len() <= FILES_MAX);
                continue;
            }
            assert_eq!(queue.first_key(), model.first().map(|place| &place.key[..]));
            let item = queue.pop().unwrap();
            assert!(item.iter().all(|item| item.payload == item.place.key));
            assert_eq!(item.map(|item| item.place), model.pop_first());
        }
        assert!(model.is_empty() && queue.files_created > FILES_MAX as u64);
    }
}
