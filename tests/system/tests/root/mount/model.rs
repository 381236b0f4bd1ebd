//! Model test that makes the same random calls in two mounts and in an in-memory directory. Each call must
//! have the same result in both, and the final trees must match. The mounts take turns, so that each sees the
//! files that the other has closed.
//!
//! On a mismatch, the test shrinks the sequence of calls as far as possible and prints the remaining calls.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use eggs_tests::{MountedDirectory, Up, bytes, rng, rounds, scratch, shrink};
use rand::RngExt;
use rand::seq::IndexedRandom as _;
use rustix::fs::RenameFlags;

use super::{names, rename, two_mounts};

/// Number of rounds. Each round uses a separate tree.
const ROUNDS: u32 = 2;
const CALLS: usize = 300;
/// File names to use. There are only a few, so that most calls hit entries that other calls created.
const NAMES: [&str; 3] = ["a", "b", "c"];
const FILE_BYTES_MAX: usize = 100_000;

/// A filesystem operation. A sequence of calls stays valid when any call is removed from it.
#[derive(Debug, Clone)]
enum Call {
    Write(PathBuf, usize),
    WriteAt(PathBuf, u64, usize),
    Append(PathBuf, usize),
    Resize(PathBuf, u64),
    Create(PathBuf),
    MakeDirectory(PathBuf),
    Link(PathBuf, PathBuf),
    SetMode(PathBuf, u32),
    Rename(PathBuf, PathBuf, RenameFlags),
    Remove(PathBuf),
    RemoveDirectory(PathBuf),
    Look(PathBuf),
}

/// The index of a mount, and the call to make in it.
type Step = (usize, Call);

fn path(random: &mut impl RngExt) -> PathBuf {
    (0..random.random_range(1..=3)).map(|_| NAMES[random.random_range(0..NAMES.len())]).collect()
}

/// Returns every path that a call can use.
fn paths() -> Vec<PathBuf> {
    let below = |path: &PathBuf| NAMES.map(|name| path.join(name));
    let first = NAMES.map(PathBuf::from);
    let second: Vec<PathBuf> = first.iter().flat_map(below).collect();
    let third: Vec<PathBuf> = second.iter().flat_map(below).collect();
    [&first[..], &second[..], &third[..]].concat()
}

impl Call {
    fn random(random: &mut impl RngExt) -> Call {
        let path = path(random);
        let size = random.random_range(0..FILE_BYTES_MAX);
        match random.random_range(0..24) {
            0..4 => Call::Write(path, size),
            4..6 => Call::WriteAt(path, random.random_range(0..FILE_BYTES_MAX as u64), size),
            6..8 => Call::Append(path, size),
            8..10 => Call::Resize(path, size as u64),
            10 => Call::Create(path),
            11..15 => Call::MakeDirectory(path),
            15 => Call::Link(self::path(random), path),
            16 => Call::SetMode(path, *[0o400, 0o644, 0o755].choose(random).unwrap()),
            17..20 => {
                let flags = [RenameFlags::empty(), RenameFlags::NOREPLACE, RenameFlags::EXCHANGE];
                Call::Rename(path, self::path(random), *flags.choose(random).unwrap())
            }
            20 => Call::Remove(path),
            21 => Call::RemoveDirectory(path),
            _ => Call::Look(path),
        }
    }

    /// Makes the call under `root`, and returns the result that a program would observe.
    fn make(&self, root: &Path) -> io::Result<String> {
        match self {
            Call::Write(path, size) => fs::write(root.join(path), contents(*size))?,
            Call::WriteAt(path, offset, size) => {
                let file = OpenOptions::new().write(true).open(root.join(path))?;
                file.write_all_at(&contents(*size), *offset)?;
            }
            Call::Append(path, size) => {
                let mut file = OpenOptions::new().append(true).create(true).open(root.join(path))?;
                file.write_all(&contents(*size))?;
            }
            Call::Resize(path, size) => {
                OpenOptions::new().write(true).open(root.join(path))?.set_len(*size)?;
            }
            Call::Create(path) => drop(File::create_new(root.join(path))?),
            Call::MakeDirectory(path) => fs::create_dir(root.join(path))?,
            Call::Link(target, path) => symlink(target, root.join(path))?,
            Call::SetMode(path, mode) => {
                fs::set_permissions(root.join(path), Permissions::from_mode(*mode))?;
            }
            Call::Rename(from, to, flags) => rename(&root.join(from), &root.join(to), *flags)?,
            Call::Remove(path) => fs::remove_file(root.join(path))?,
            Call::RemoveDirectory(path) => fs::remove_dir(root.join(path))?,
            Call::Look(path) => return describe(&root.join(path)),
        }
        Ok(String::new())
    }
}

fn contents(size: usize) -> Vec<u8> {
    bytes(size, size as u64)
}

/// Describes the type and contents of the entry at `path`.
fn describe(path: &Path) -> io::Result<String> {
    let kind = fs::symlink_metadata(path)?.file_type();
    if kind.is_symlink() {
        return Ok(format!("a link to {}", fs::read_link(path)?.display()));
    }
    if kind.is_dir() {
        return Ok(format!("a directory with {:?}", names(path)));
    }
    let mut contents = Vec::new();
    File::open(path)?.read_to_end(&mut contents)?;
    Ok(format!("{} bytes, crc {:08x}", contents.len(), crc32fast::hash(&contents)))
}

/// Describes an entry like `describe`, and adds its permissions. These may be briefly stale if another mount has
/// changed them.
fn describe_with_mode(path: &Path) -> io::Result<String> {
    let found = fs::symlink_metadata(path)?;
    let mode = if found.is_symlink() { 0 } else { found.mode() };
    Ok(format!("{mode:o}, {}", describe(path)?))
}

/// Runs `steps` in a new directory, both in the mounts and in memory. Returns an error that describes the
/// first difference.
fn compare(steps: &[Step], mounts: &[MountedDirectory; 2], memory: &Path) -> Result<(), String> {
    let expected = tempfile::tempdir_in(memory).unwrap();
    let name = expected.path().file_name().unwrap();
    let roots = mounts.each_ref().map(|mount| mount.path().join(name));
    fs::create_dir(&roots[0]).unwrap();
    let same = |what: &str, expected: io::Result<String>, found: io::Result<String>| {
        let [expected, found] = [expected, found].map(|end| end.unwrap_or_else(|error| error.to_string()));
        if expected == found { Ok(()) } else { Err(format!("{what}: {found:?} instead of {expected:?}")) }
    };
    for (mount, call) in steps {
        let ends = (call.make(expected.path()), call.make(&roots[*mount]));
        same(&format!("{call:?} in mount {mount}"), ends.0, ends.1)?;
    }
    for path in paths() {
        for (mount, root) in roots.iter().enumerate() {
            let looks =
                (describe_with_mode(&expected.path().join(&path)), describe_with_mode(&root.join(&path)));
            same(&format!("{} in mount {mount} in the end", path.display()), looks.0, looks.1)?;
        }
    }
    Ok(())
}

#[test]
fn random_calls_match_in_memory_filesystem() {
    let folder = scratch();
    let memory = Path::new("/dev/shm");
    let memory = if memory.is_dir() { memory } else { folder.path() };
    let up = Up::start(&folder.path().join("data"));
    let mut random = rng("calls");
    for _ in 0..rounds(ROUNDS) {
        // Disable the metadata cache, so that the other mount's changes are visible immediately.
        let mounts = two_mounts(up.address(), folder.path(), &["--meta-ttl", "0"]);
        let steps: Vec<Step> =
            (0..CALLS).map(|_| (random.random_range(0..2), Call::random(&mut random))).collect();
        if let Err(first) = compare(&steps, &mounts, memory) {
            let fewer = shrink(steps, |steps| compare(steps, &mounts, memory).is_err());
            let last = compare(&fewer, &mounts, memory);
            panic!("{first}\nThese calls are enough: {fewer:#?}\nThey end with {last:?}");
        }
        for mount in mounts {
            mount.stop();
        }
    }
    up.ctl().assert_clean();
    up.stop();
}
