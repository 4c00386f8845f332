//! The cells of the table: which operation is sent through which interface, with which values and from how many callers.

/// The way in which a program reaches a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interface {
    Rust,
    Python,
    Http,
    Etcd,
}

impl Interface {
    pub(super) const ALL: [Self; 4] = [Self::Rust, Self::Python, Self::Http, Self::Etcd];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Rust => "rust",
            Self::Python => "python",
            Self::Http => "http",
            Self::Etcd => "etcd",
        }
    }
}

/// The size of the values, and the load that suits it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) name: &'static str,
    pub(super) value_bytes: usize,
    /// Number of keys. All of them exist before the first turn.
    pub(super) keys: u64,
    /// Number of adjacent keys that a scan returns.
    pub(super) scan_keys: usize,
}

impl Size {
    pub(super) const SMALL: Self = Self { name: "100b", value_bytes: 100, keys: 10_000, scan_keys: 100 };
    pub(super) const ALL: [Self; 4] = [
        Self::SMALL,
        Self { name: "16kib", value_bytes: 16 << 10, keys: 4096, scan_keys: 100 },
        Self { name: "256kib", value_bytes: 256 << 10, keys: 256, scan_keys: 16 },
        Self { name: "1mib", value_bytes: 1 << 20, keys: 64, scan_keys: 4 },
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Put,
    Get,
    Scan,
}

impl Operation {
    /// Puts come first, so that the reads also find values in tables.
    pub(super) const ALL: [Self; 3] = [Self::Put, Self::Get, Self::Scan];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Scan => "scan",
        }
    }
}

/// Who sends the requests. Each caller waits for its answer before it sends the next request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Callers {
    One,
    /// Separate clients. In Python, threads that share a client.
    Many,
    /// Async tasks that share a client.
    Tasks,
}

impl Callers {
    pub(super) const ALL: [Self; 3] = [Self::One, Self::Many, Self::Tasks];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::One => "one",
            Self::Many => "many",
            Self::Tasks => "tasks",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cell {
    pub(super) interface: Interface,
    pub(super) size: Size,
    pub(super) operation: Operation,
    pub(super) callers: Callers,
}

impl Cell {
    /// Returns all cells in the order in which they are measured.
    pub(super) fn all() -> Vec<Self> {
        let mut cells = Vec::new();
        for interface in Interface::ALL {
            for size in Size::ALL {
                for operation in Operation::ALL {
                    cells.extend(Callers::ALL.map(|callers| Self { interface, size, operation, callers }));
                }
            }
        }
        // Only the client libraries send the small requests of several tasks together.
        cells.retain(|cell| {
            let has_library = matches!(cell.interface, Interface::Rust | Interface::Python);
            let is_small = cell.size == Size::SMALL && cell.operation != Operation::Scan;
            cell.callers != Callers::Tasks || (has_library && is_small)
        });
        cells
    }

    /// Returns the words that select this cell on the command line.
    pub(super) const fn words(self) -> [&'static str; 4] {
        [self.interface.name(), self.size.name, self.operation.name(), self.callers.name()]
    }

    pub(super) fn number_of_callers(self) -> usize {
        match (self.callers, self.interface) {
            (Callers::One, _) => 1,
            (Callers::Many, Interface::Python) => 16,
            (Callers::Many, _) if self.size == Size::SMALL => 64,
            (Callers::Many, _) => 16,
            (Callers::Tasks, Interface::Python) => 64,
            (Callers::Tasks, _) => 256,
        }
    }
}

/// Returns the cells that the words select. Words of one kind, such as two sizes, are alternatives.
pub(super) fn select(words: &[String]) -> anyhow::Result<Vec<Cell>> {
    let all = Cell::all();
    let mut wanted: [Vec<&str>; 4] = Default::default();
    for word in words {
        let kind = all.iter().find_map(|cell| cell.words().iter().position(|known| known == word));
        let Some(kind) = kind else { anyhow::bail!("unknown argument {word}; see benches/benches/speed.rs") };
        wanted[kind].push(word);
    }
    let is_wanted =
        |cell: &Cell| cell.words().iter().zip(&wanted).all(|(word, any)| any.is_empty() || any.contains(word));
    Ok(all.into_iter().filter(is_wanted).collect())
}
