//! Finds the prefixes and keys that take the most space.
//!
//! The *children* of a prefix are its next level: each longer prefix that ends with the separator, and each key without a further
//! separator. `stored` estimates their sizes, `sizes` keeps the largest, and this file counts their live keys. The work has a bound
//! that does not depend on the amount of data.

mod sizes;
mod stored;

use crate::batch::Keyspace;
use crate::error::Result;
use crate::table::ReadBudget;
use crate::table::budget::BYTES_PER_STEP;
use crate::value::Value;

use super::view::View;

/// Maximum number of steps for counting the live keys of all children; see [`ReadBudget`].
const LIVE_STEPS: u64 = 1 << 19;

/// What [`View::usage`] lists.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct UsageQuery<'a> {
    /// The prefix whose children are listed. It need not end with the separator.
    pub(crate) prefix: &'a [u8],
    /// If it is empty, all children are single keys.
    pub(crate) separator: &'a [u8],
    /// Maximum number of children.
    pub(crate) limit: usize,
}

impl<'a> UsageQuery<'a> {
    /// Creates a query.
    #[must_use]
    pub const fn new(prefix: &'a [u8], separator: &'a [u8], limit: usize) -> Self {
        Self { prefix, separator, limit }
    }
}

/// The space that the keys with a prefix take.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// The largest children, by their stored bytes.
    pub children: Vec<ChildUsage>,
    /// The prefix itself, with the children that are not listed.
    pub total: ChildUsage,
    /// The number of children that were found, but are not listed.
    pub unlisted: u64,
    /// Whether all children were found. If not, they come from samples, which prefer the large ones.
    pub is_complete: bool,
}

/// The space that a prefix or a single key takes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChildUsage {
    /// The whole prefix or key.
    pub name: Vec<u8>,
    /// Whether the name is a prefix.
    pub is_prefix: bool,
    /// The estimated size of all versions and deletes in memtables, tables and history tables. Tables are compressed.
    pub stored_bytes: u64,
    /// The number of keys that exist.
    pub live_keys: u64,
    /// The size of those keys and their values.
    pub live_bytes: u64,
    /// Whether all live keys were counted. If not, the two numbers are lower bounds.
    pub is_counted: bool,
}

/// Returns the prefix of a key that ends with the first separator after `from` bytes, if there is one.
#[must_use]
pub fn child_name<'k>(key: &'k [u8], from: usize, separator: &[u8]) -> Option<&'k [u8]> {
    let (first, others) = separator.split_first()?;
    let is_rest_at = |at: usize| others.is_empty() || key.get(at + 1..).is_some_and(|rest| rest.starts_with(others));
    let at = (from..key.len()).find(|at| key[*at] == *first && is_rest_at(*at))?;
    key.get(..at + separator.len())
}

impl View {
    /// Lists the largest children of a prefix of client keys. Each name is the start of a stored key that has the prefix. When
    /// `is_late` returns true, nothing more is read, and the result says what is incomplete.
    ///
    /// # Errors
    /// `Corruption` or `Io` if a table cannot be read.
    pub fn usage(&self, query: UsageQuery<'_>, is_late: &dyn Fn() -> bool) -> Result<Usage> {
        let mut usage = stored::estimate(self, query, is_late)?;
        let (keys, mut prefixes): (Vec<_>, Vec<_>) = usage.children.iter_mut().partition(|child| !child.is_prefix);
        let mut left = LIVE_STEPS;
        for key in keys {
            if left > LIVE_STEPS / 2 && !is_late() {
                let found =
                    self.get_with(Keyspace::USER, &key.name.clone(), |_, envelope| key.count(key.name.len(), envelope));
                found?.transpose()?;
                key.is_counted = true;
                left = left.saturating_sub(key.steps());
            }
        }
        // The smallest come first, and leave the rest of their share to the others.
        while let Some(prefix) = prefixes.pop().filter(|_| !is_late()) {
            let share = left / (prefixes.len() as u64 + 1);
            let counted = ReadBudget::with_disk(share).run(|| self.count_live(prefix, is_late));
            left -= counted.unwrap_or(Ok(share))?.min(share);
        }
        let children = &usage.children;
        let total = &mut usage.total;
        let listed = |figure: fn(&ChildUsage) -> u64| children.iter().map(figure).sum::<u64>();
        if usage.is_complete && usage.unlisted == 0 {
            total.is_counted = children.iter().all(|child| child.is_counted);
        } else {
            ReadBudget::with_disk(left).run(|| self.count_live(total, is_late)).unwrap_or(Ok(left))?;
        }
        total.live_keys = total.live_keys.max(listed(|child| child.live_keys));
        total.live_bytes = total.live_bytes.max(listed(|child| child.live_bytes));
        Ok(usage)
    }

    /// Counts the live keys of `child`, and returns the number of steps that this took.
    fn count_live(&self, child: &mut ChildUsage, is_late: &dyn Fn() -> bool) -> Result<u64> {
        let mut scan = self.scan_prefix(Keyspace::USER, &child.name, false);
        while !child.live_keys.is_multiple_of(16) || !is_late() {
            let Some(entry) = scan.next_entry()? else {
                child.is_counted = true;
                break;
            };
            child.count(entry.key.len(), entry.envelope)?;
        }
        Ok(child.steps() + scan.passed_over())
    }
}

impl ChildUsage {
    fn count(&mut self, key_bytes: usize, envelope: &[u8]) -> Result<()> {
        self.live_bytes += (key_bytes + Value::decode(envelope)?.data.len()) as u64;
        self.live_keys += 1;
        Ok(())
    }

    const fn steps(&self) -> u64 {
        self.live_keys + self.live_bytes / BYTES_PER_STEP as u64
    }
}
