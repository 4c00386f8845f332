//! Lists the files of a directory tree as a bucket lists its objects: in the order of their names, and from any name on.
//!
//! A directory of the log can have millions of files. Reading their names is cheap, but asking for their sizes is not. So a file is
//! looked up only when the reader has come to it.

use std::fs::{self, DirEntry};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use object_store::ObjectMeta;
use object_store::path::Path as ObjectPath;

/// Number of names that one pass over a directory yields. A larger directory is read again for the next ones \[I12\].
const NAMES_PER_PASS: usize = 128_000;

/// The files below a prefix, in order.
pub(super) struct DirectoryWalk {
    root: PathBuf,
    /// Only later names are wanted.
    after: String,
    /// The directories that are being listed, from the outermost one.
    levels: Vec<Level>,
    names_per_pass: usize,
}

/// The rest of one directory.
struct Level {
    /// Its path in the repository, with a slash at the end. It is empty for the root.
    prefix: String,
    /// The next names, in reverse order. That of a directory ends with a slash, so that it sorts as the paths of its files do.
    names: Vec<String>,
    /// The name after which the next pass begins. `None` if the last pass has found all names.
    resume_after: Option<String>,
}

impl DirectoryWalk {
    /// Reads nothing yet. A prefix that does not exist has no files.
    pub(super) fn new(root: &Path, prefix: Option<&ObjectPath>, after: Option<&ObjectPath>) -> Self {
        let prefix = prefix.filter(|prefix| !prefix.as_ref().is_empty()).map(|prefix| format!("{prefix}/"));
        let after = after.map(ToString::to_string).unwrap_or_default();
        let mut this = Self { root: root.to_owned(), after, levels: Vec::new(), names_per_pass: NAMES_PER_PASS };
        this.enter(prefix.unwrap_or_default());
        this
    }

    fn enter(&mut self, prefix: String) {
        let resume_after = self.after.strip_prefix(&prefix).or((self.after < prefix).then_some("")).map(str::to_owned);
        self.levels.push(Level { prefix, names: Vec::new(), resume_after });
    }

    pub(super) fn next_file(&mut self) -> io::Result<Option<ObjectMeta>> {
        while let Some(level) = self.levels.last_mut() {
            if let Some(name) = level.names.pop() {
                let path = format!("{}{name}", level.prefix);
                if name.ends_with('/') {
                    self.enter(path);
                } else if let Some(file) = look_up(&self.root, &path)? {
                    return Ok(Some(file));
                }
            } else if let Some(after) = level.resume_after.take() {
                level.names = first_names(&self.root.join(&level.prefix), &after, self.names_per_pass)?;
                level.resume_after = level.names.first().filter(|_| level.names.len() == self.names_per_pass).cloned();
            } else {
                self.levels.pop();
            }
        }
        Ok(None)
    }
}

/// Returns `None` for something that has disappeared, and for a broken link. Adds the path to other errors.
fn unless_missing<T>(path: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(e) => Err(io::Error::new(e.kind(), format!("{}: {e}", path.display()))),
    }
}

/// Returns the `max` lowest names in a directory that sort after the path `after`, or lead to it. They are in reverse order.
#[expect(clippy::disallowed_methods, reason = "a repository, not a store; its names must not all be collected")]
fn first_names(dir: &Path, after: &str, max: usize) -> io::Result<Vec<String>> {
    let keep_first = |names: &mut Vec<String>| {
        if names.len() > max {
            names.select_nth_unstable(max);
            names.truncate(max);
        }
    };
    let mut names = Vec::new();
    for entry in unless_missing(dir, fs::read_dir(dir))?.into_iter().flatten() {
        let entry = entry?;
        let mut name = entry.file_name().into_string().unwrap_or_else(|name| name.to_string_lossy().into_owned());
        // Some file systems need a lookup for the type, too.
        if (*name < *after && !after.starts_with(&name)) || is_temporary(&name) {
            continue;
        }
        name.extend(is_directory(dir, &entry)?.then_some('/'));
        if *name > *after || (name.ends_with('/') && name != after && after.starts_with(&name)) {
            names.push(name);
        }
        if names.len() >= 2 * max {
            keep_first(&mut names);
        }
    }
    keep_first(&mut names);
    names.sort_unstable_by(|a, b| b.cmp(a));
    Ok(names)
}

/// Whether a file is an object that is still being written.
fn is_temporary(name: &str) -> bool {
    name.split_once('#').is_some_and(|(_, number)| !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit()))
}

fn is_directory(dir: &Path, entry: &DirEntry) -> io::Result<bool> {
    Ok(unless_missing(dir, entry.file_type())?
        .is_some_and(|kind| kind.is_dir() || kind.is_symlink() && entry.path().is_dir()))
}

fn look_up(root: &Path, path: &str) -> io::Result<Option<ObjectMeta>> {
    let whole = root.join(path);
    let Some(file) = unless_missing(&whole, whole.metadata())?.filter(fs::Metadata::is_file) else { return Ok(None) };
    let location = ObjectPath::parse(path).unwrap_or_else(|_| path.into());
    Ok(Some(ObjectMeta {
        location,
        last_modified: file.modified()?.into(),
        size: file.len(),
        e_tag: None,
        version: None,
    }))
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the tests create real files")]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn names(mut walk: DirectoryWalk) -> Vec<String> {
        std::iter::from_fn(|| walk.next_file().unwrap()).map(|file| file.location.to_string()).collect()
    }

    fn create(root: &Path, name: &str) -> io::Result<()> {
        fs::create_dir_all(root.join(name).parent().unwrap()).and_then(|()| fs::write(root.join(name), ""))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// `-` sorts before the slash, and `0` after it.
        #[test]
        fn files_are_listed_as_a_bucket_lists_objects(
            files in prop::collection::vec("a[-0]?(/a[-0]?){0,2}", 0..30),
            prefix in prop::option::of("a[-0]?"),
            after in prop::option::of("a[-0]?(/a[-0]?){0,2}"),
            names_per_pass in 1..4usize,
        ) {
            let dir = tempfile::tempdir().unwrap();
            // A name is either a file or a directory.
            let files: BTreeSet<_> = files.into_iter().filter(|name| create(dir.path(), name).is_ok()).collect();
            let is_wanted = |name: &String| {
                prefix.as_ref().is_none_or(|prefix| name.starts_with(&format!("{prefix}/"))) && Some(name) > after.as_ref()
            };
            let [from, offset] = [&prefix, &after].map(|path| path.as_deref().map(ObjectPath::from));
            let walk = DirectoryWalk { names_per_pass, ..DirectoryWalk::new(dir.path(), from.as_ref(), offset.as_ref()) };
            prop_assert_eq!(names(walk), files.into_iter().filter(is_wanted).collect::<Vec<_>>());
        }
    }

    #[test]
    fn only_the_files_that_are_returned_are_looked_up() {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), "2").unwrap();
        // A lookup of these fails.
        ["1", "3"].iter().for_each(|name| std::os::unix::fs::symlink(name, dir.path().join(name)).unwrap());
        let mut walk = DirectoryWalk::new(dir.path(), None, Some(&"1".into()));
        assert_eq!(walk.next_file().unwrap().unwrap().location.as_ref(), "2");
        assert!(walk.next_file().unwrap_err().to_string().contains("/3: "));
    }

    #[test]
    fn links_are_followed_and_unfinished_objects_are_hidden() {
        let dir = tempfile::tempdir().unwrap();
        ["elsewhere/1", "in/2", "in/2#77", "in/3#b"].iter().for_each(|name| create(dir.path(), name).unwrap());
        for (target, link) in [("elsewhere", "in/linked"), ("nowhere", "in/broken")] {
            std::os::unix::fs::symlink(dir.path().join(target), dir.path().join(link)).unwrap();
        }
        assert_eq!(names(DirectoryWalk::new(dir.path(), Some(&"in".into()), None)), ["in/2", "in/3#b", "in/linked/1"]);
    }
}
