//! The measured file operations, and the order in which they run on every filesystem.

/// Number of threads in the multi-threaded rows.
const MANY: u32 = 16;
/// Total number of operations in a phase, over all its threads.
const OPERATIONS: u32 = 2000;

pub const SMALL_BYTES: usize = 1 << 10;
pub const GIB: u64 = 1 << 30;

/// The tree that `tar` unpacks: directories with files of [`SMALL_BYTES`].
pub const TREE: &str = "tree";
pub const TREE_DIRECTORIES: u32 = 50;
pub const TREE_FILES: u32 = 5000;

/// An operation that each filesystem under test implements in its own way. Paths are absolute.
#[derive(Debug)]
pub enum Operation {
    /// Makes an empty file.
    Create(String),
    Mkdir(String),
    Stat(String),
    /// Renames the first path to the second.
    Rename(String, String),
    Unlink(String),
    /// Writes a new file of [`SMALL_BYTES`].
    WriteSmall(String),
    /// Opens and reads a small file.
    ReadSmall(String),
    /// Writes a new file of [`GIB`], and waits until it is durable.
    WriteLarge(String),
    ReadLarge(String),
    /// `tar x` of [`TREE`] into this directory.
    Unpack(String),
    /// `find` in this directory, which contains an unpacked tree.
    Find(String),
}

/// The unit of a phase's results.
#[derive(Debug, Clone, Copy)]
pub struct Unit {
    pub name: &'static str,
    /// Number of units per operation.
    pub in_operation: f64,
    /// Number of CPU units per operation. CPU time is reported per operation, file or GiB.
    pub cpu_in_operation: f64,
}

const OPERATION: Unit = Unit { name: "ops/s", in_operation: 1.0, cpu_in_operation: 1.0 };
const FILE: Unit =
    Unit { name: "files/s", in_operation: TREE_FILES as f64, cpu_in_operation: TREE_FILES as f64 };
const MEGABYTE: Unit = Unit { name: "MB/s", in_operation: GIB as f64 / 1e6, cpu_in_operation: 1.0 };

/// The baseline that the mount is compared with in a phase's `_ratio` row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RatioBaseline {
    /// The client library, which the mount uses itself.
    Library,
    /// The fastest of the filesystems that were named with `--beside`.
    Beside,
}

impl RatioBaseline {
    /// The unit of the ratio.
    pub fn unit(self) -> &'static str {
        match self {
            RatioBaseline::Library => "of library",
            RatioBaseline::Beside => "of best beside",
        }
    }
}

/// One operation that a number of threads repeat.
#[derive(Debug, Clone, Copy)]
pub struct Phase {
    /// Prefix of the phase's row names.
    pub row: &'static str,
    pub unit: Unit,
    /// Operations per thread. A thread stops early when the run time is over.
    pub operations: u32,
    /// The phase whose files this one works on. Each thread gets as many files as it completed in that phase.
    pub after: Option<&'static str>,
    /// Whether all caches must be dropped before the phase.
    pub is_cold: bool,
    /// Whether the client library can do it, too.
    pub is_in_library: bool,
    pub baseline: RatioBaseline,
    /// Builds an operation from the turn's directory, the thread number, and the operation's index within the
    /// thread.
    pub operation: fn(&str, u32, u32) -> Operation,
}

/// The phases that run in sequence during one filesystem's turn.
#[derive(Debug, Clone, Copy)]
pub struct Turn {
    pub name: &'static str,
    pub threads: u32,
    pub phases: &'static [Phase],
}

pub const TURNS: [Turn; 3] = [
    Turn { name: "names", threads: 1, phases: &NAMES },
    Turn { name: "names-of-many", threads: MANY, phases: &NAMES_OF_MANY },
    Turn { name: "contents", threads: 1, phases: &CONTENTS },
];

/// Returns the directories that a turn needs, starting with its own.
pub fn directories(at: &str, threads: u32) -> Vec<String> {
    let of_threads =
        (0..threads).flat_map(|thread| [format!("{at}/own-{thread}"), format!("{at}/other-{thread}")]);
    [at.to_owned(), format!("{at}/shared")].into_iter().chain(of_threads).collect()
}

const NAMES: [Phase; 9] = names(OPERATIONS);
const NAMES_OF_MANY: [Phase; 9] = names(OPERATIONS / MANY);

/// Returns the phases for metadata operations and small files. In `_shared` phases, and in phases that use
/// their files, all threads work in one directory.
const fn names(operations: u32) -> [Phase; 9] {
    use Operation::{Create, Mkdir, ReadSmall, Rename, Stat, Unlink, WriteSmall};

    let create = Phase {
        row: "create",
        unit: OPERATION,
        operations,
        after: None,
        is_cold: false,
        is_in_library: true,
        baseline: RatioBaseline::Beside,
        operation: |at, thread, n| Create(format!("{at}/own-{thread}/file-{n}")),
    };
    [
        Phase {
            row: "create_shared",
            operation: |at, thread, n| Create(format!("{at}/shared/file-{thread}-{n}")),
            ..create
        },
        create,
        Phase {
            row: "stat",
            after: Some("create_shared"),
            is_cold: true,
            operation: |at, thread, n| Stat(format!("{at}/shared/file-{thread}-{n}")),
            ..create
        },
        Phase {
            row: "rename",
            after: Some("stat"),
            operation: |at, thread, n| {
                let from = format!("{at}/shared/file-{thread}-{n}");
                let to = format!("{at}/shared/new-{thread}-{n}");
                Rename(from, to)
            },
            ..create
        },
        Phase {
            row: "rename_across",
            after: Some("create"),
            operation: |at, thread, n| {
                let from = format!("{at}/own-{thread}/file-{n}");
                let to = format!("{at}/other-{thread}/file-{n}");
                Rename(from, to)
            },
            ..create
        },
        Phase {
            row: "mkdir",
            operation: |at, thread, n| Mkdir(format!("{at}/own-{thread}/directory-{n}")),
            ..create
        },
        Phase {
            row: "unlink",
            after: Some("rename"),
            operation: |at, thread, n| Unlink(format!("{at}/shared/new-{thread}-{n}")),
            ..create
        },
        Phase {
            row: "write_1kib",
            operation: |at, thread, n| WriteSmall(format!("{at}/own-{thread}/small-{n}")),
            ..create
        },
        Phase {
            row: "read_1kib",
            after: Some("write_1kib"),
            is_cold: true,
            operation: |at, thread, n| ReadSmall(format!("{at}/own-{thread}/small-{n}")),
            ..create
        },
    ]
}

/// The phases for file contents. Each is a single operation on one thread.
const CONTENTS: [Phase; 5] = {
    let untar = Phase {
        row: "untar_5000",
        unit: FILE,
        operations: 1,
        after: None,
        is_cold: false,
        is_in_library: false,
        baseline: RatioBaseline::Beside,
        operation: |at, _, _| Operation::Unpack(at.to_owned()),
    };
    let write = Phase {
        row: "write_1gib",
        unit: MEGABYTE,
        is_in_library: true,
        baseline: RatioBaseline::Library,
        operation: |at, _, _| Operation::WriteLarge(format!("{at}/large")),
        ..untar
    };
    let read = |at: &str, _: u32, _: u32| Operation::ReadLarge(format!("{at}/large"));
    [
        untar,
        Phase {
            row: "find_5000",
            is_cold: true,
            operation: |at, _, _| Operation::Find(format!("{at}/{TREE}")),
            ..untar
        },
        write,
        Phase { row: "read_1gib", is_cold: true, operation: read, ..write },
        // Reads from the kernel's page cache.
        Phase {
            row: "reread_1gib",
            is_in_library: false,
            baseline: RatioBaseline::Beside,
            operation: read,
            ..write
        },
    ]
};
