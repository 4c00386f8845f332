//! The directories of the simulated disk, and what a crash does to names.
//!
//! A name survives every crash once its directory was synced. A rename never loses the file: the old name does not
//! disappear before the new one exists. A directory always has exactly one name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem;
use std::path::{Component, Path, PathBuf};

use super::dice::CrashOutcome;

/// Number of a file or directory. Never reused.
pub(super) type Ino = u64;

pub(super) const ROOT: Ino = 0;

#[derive(Clone, Debug, Default, Hash)]
struct Dir {
    current: BTreeMap<String, Ino>,
    durable: BTreeMap<String, Ino>,
}

/// A name that was set or removed in a directory.
#[derive(Clone, Debug, Hash)]
struct Edit {
    dir: Ino,
    name: String,
    to: Option<Ino>,
    /// Whether the directory was synced after the change. Such a change only remains if it removes the old name of a
    /// file that moved to a directory which is not synced yet.
    synced: bool,
}

/// The changes of one call. Either all of them survive a crash or none.
#[derive(Clone, Debug, Hash)]
struct Op(Vec<Edit>);

#[derive(Clone, Debug, Hash)]
pub(super) struct DirectoryTree {
    dirs: BTreeMap<Ino, Dir>,
    /// Changes that are not durable yet, oldest first.
    ops: Vec<Op>,
    next: Ino,
}

impl DirectoryTree {
    pub(super) fn new() -> Self {
        Self { dirs: BTreeMap::from([(ROOT, Dir::default())]), ops: Vec::new(), next: ROOT + 1 }
    }

    /// Returns the file or directory at a path.
    pub(super) fn resolve(&self, path: &Path) -> io::Result<Ino> {
        let mut at = ROOT;
        for name in components(path)? {
            at = self.lookup(at, &name)?.ok_or(io::ErrorKind::NotFound)?;
        }
        Ok(at)
    }

    /// Returns the parent directory and the last name of a path.
    pub(super) fn resolve_parent(&self, path: &Path) -> io::Result<(Ino, String)> {
        let mut names = components(path)?;
        let last = names.pop().ok_or(io::ErrorKind::InvalidInput)?;
        let mut at = ROOT;
        for name in names {
            at = self.lookup(at, &name)?.ok_or(io::ErrorKind::NotFound)?;
        }
        self.dir(at)?;
        Ok((at, last))
    }

    pub(super) fn lookup(&self, dir: Ino, name: &str) -> io::Result<Option<Ino>> {
        Ok(self.dir(dir)?.current.get(name).copied())
    }

    pub(super) fn is_dir(&self, ino: Ino) -> bool {
        self.dirs.contains_key(&ino)
    }

    pub(super) fn list(&self, dir: Ino) -> io::Result<Vec<String>> {
        Ok(self.dir(dir)?.current.keys().cloned().collect())
    }

    pub(super) fn new_ino(&mut self) -> Ino {
        let ino = self.next;
        self.next += 1;
        ino
    }

    /// Creates the missing directories of a path and returns the last one.
    pub(super) fn make_dirs(&mut self, path: &Path) -> io::Result<Ino> {
        let mut at = ROOT;
        for name in components(path)? {
            at = match self.lookup(at, &name)? {
                Some(ino) => ino,
                None => {
                    let ino = self.new_ino();
                    self.dirs.insert(ino, Dir::default());
                    self.set(at, name, ino);
                    ino
                }
            };
        }
        self.dir(at)?;
        Ok(at)
    }

    /// Adds or replaces a name.
    pub(super) fn set(&mut self, dir: Ino, name: String, ino: Ino) {
        self.apply(vec![edit(dir, name, Some(ino))]);
    }

    pub(super) fn unset(&mut self, dir: Ino, name: String) {
        self.apply(vec![edit(dir, name, None)]);
    }

    /// Renames a file or directory, as `rename(2)` does.
    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let (from_dir, from_name) = self.resolve_parent(from)?;
        let ino = self.lookup(from_dir, &from_name)?.ok_or(io::ErrorKind::NotFound)?;
        let (to_dir, to_name) = self.resolve_parent(to)?;
        if let Some(old) = self.lookup(to_dir, &to_name)? {
            match (self.is_dir(ino), self.is_dir(old)) {
                // If both names refer to the same file, POSIX requires that nothing happens.
                _ if old == ino => return Ok(()),
                (true, false) => return Err(io::ErrorKind::NotADirectory.into()),
                (false, true) => return Err(io::ErrorKind::IsADirectory.into()),
                (true, true) if !self.list(old)?.is_empty() => return Err(io::ErrorKind::DirectoryNotEmpty.into()),
                _ => {}
            }
        }
        if self.is_dir(ino) && self.reachable_from(ino, false).contains(&to_dir) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.apply(vec![edit(to_dir, to_name, Some(ino)), edit(from_dir, from_name, None)]);
        Ok(())
    }

    /// Removes everything in a directory. After a crash, any part of it may still exist.
    pub(super) fn empty(&mut self, dir: Ino) -> io::Result<()> {
        for name in self.list(dir)? {
            if let Some(ino) = self.lookup(dir, &name)?
                && self.is_dir(ino)
            {
                self.empty(ino)?;
            }
            self.unset(dir, name);
        }
        Ok(())
    }

    /// Applies a successful sync of a directory.
    pub(super) fn sync(&mut self, dir: Ino) {
        let mut waiting: Vec<Op> = Vec::new();
        for Op(mut edits) in mem::take(&mut self.ops) {
            for e in edits.iter_mut().filter(|e| e.dir == dir) {
                e.synced = true;
            }
            let target_waits = edits.iter().any(|e| e.to.is_some() && !e.synced);
            let (done, rest): (Vec<_>, Vec<_>) =
                edits.into_iter().partition(|e| e.synced && (e.to.is_some() || !target_waits));
            for e in done {
                // An older pending change must not undo this one later.
                let moved_dir = e.to.filter(|ino| self.is_dir(*ino));
                for Op(older) in &mut waiting {
                    older
                        .retain(|o| (o.dir, &o.name) != (e.dir, &e.name) && (moved_dir.is_none() || o.to != moved_dir));
                }
                self.make_durable(e);
            }
            waiting.push(Op(rest));
        }
        waiting.retain(|Op(edits)| !edits.is_empty());
        self.ops = waiting;
    }

    /// Applies a failed sync of a directory: readers still see its changes, but they never become durable.
    pub(super) fn lose_dirty(&mut self, dir: Ino) {
        self.ops.retain(|Op(edits)| edits.iter().all(|e| e.dir != dir));
    }

    /// Applies a power failure.
    pub(super) fn crash(&mut self, outcome: &mut CrashOutcome) {
        for Op(edits) in mem::take(&mut self.ops) {
            if !outcome.survives() {
                continue;
            }
            // A file that moved between directories may appear in both.
            let across = edits.first().zip(edits.get(1)).is_some_and(|(a, b)| a.dir != b.dir);
            let both = across && outcome.coin();
            for e in edits {
                if e.to.is_some() || !both {
                    self.make_durable(e);
                }
            }
        }
        for d in self.dirs.values_mut() {
            d.current = d.durable.clone();
        }
    }

    /// Returns all files and directories that have a name.
    pub(super) fn visible(&self) -> BTreeSet<Ino> {
        self.reachable_from(ROOT, false)
    }

    /// Forgets directories that no crash can make visible again. Returns all files and directories that are visible or
    /// can become visible.
    pub(super) fn sweep(&mut self) -> BTreeSet<Ino> {
        let live = self.reachable_from(ROOT, true);
        self.dirs.retain(|ino, _| live.contains(ino));
        for Op(edits) in &mut self.ops {
            edits.retain(|e| live.contains(&e.dir));
        }
        self.ops.retain(|Op(edits)| !edits.is_empty());
        live
    }

    /// Returns the paths of all files, sorted.
    pub(super) fn files(&self) -> Vec<(PathBuf, Ino)> {
        let mut found = Vec::new();
        let mut todo = vec![(PathBuf::from("/"), ROOT)];
        while let Some((path, ino)) = todo.pop() {
            match self.dirs.get(&ino) {
                Some(d) => todo.extend(d.current.iter().map(|(name, ino)| (path.join(name), *ino))),
                None => found.push((path, ino)),
            }
        }
        found.sort_unstable();
        found
    }

    fn dir(&self, ino: Ino) -> io::Result<&Dir> {
        self.dirs.get(&ino).ok_or_else(|| io::ErrorKind::NotADirectory.into())
    }

    fn apply(&mut self, edits: Vec<Edit>) {
        for e in &edits {
            if let Some(d) = self.dirs.get_mut(&e.dir) {
                match e.to {
                    Some(ino) => d.current.insert(e.name.clone(), ino),
                    None => d.current.remove(&e.name),
                };
            }
        }
        self.ops.push(Op(edits));
    }

    fn make_durable(&mut self, e: Edit) {
        if let Some(ino) = e.to
            && self.is_dir(ino)
        {
            // Remove other names of the directory. It could have several if only some of a series of renames survive.
            for d in self.dirs.values_mut() {
                d.durable.retain(|_, other| *other != ino);
            }
        }
        if let Some(d) = self.dirs.get_mut(&e.dir) {
            match e.to {
                Some(ino) => d.durable.insert(e.name, ino),
                None => d.durable.remove(&e.name),
            };
        }
    }

    /// Returns `start` and everything below it. With `ever`, includes what a crash can make visible again.
    fn reachable_from(&self, start: Ino, ever: bool) -> BTreeSet<Ino> {
        let mut seen = BTreeSet::new();
        let mut todo = vec![start];
        while let Some(ino) = todo.pop() {
            if !seen.insert(ino) {
                continue;
            }
            let Some(d) = self.dirs.get(&ino) else { continue };
            todo.extend(d.current.values());
            if ever {
                todo.extend(d.durable.values());
                let edits = self.ops.iter().flat_map(|op| &op.0);
                todo.extend(edits.filter(|e| e.dir == ino).filter_map(|e| e.to));
            }
        }
        seen
    }
}

fn edit(dir: Ino, name: String, to: Option<Ino>) -> Edit {
    Edit { dir, name, to, synced: false }
}

/// Splits a path into names. Relative paths start at the root.
fn components(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for c in path.components() {
        match c {
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
            Component::ParentDir => {
                names.pop();
            }
            Component::Normal(name) => {
                names.push(name.to_str().ok_or(io::ErrorKind::InvalidInput)?.to_owned());
            }
        }
    }
    Ok(names)
}
