//! `eggs-empty-fuse DIRECTORY`: a filesystem in memory that keeps names and lengths, but no contents. It shows what FUSE itself costs.
//!
//! `cargo xtask bench mount` measures it. The kernel sends the same requests as to a mount of a cluster, and each is answered at once by
//! the thread that has read it. What is written is forgotten, and reads as zeros.
//!
//! It is a program of its own: a process that waits for its own mount when it is killed would never end.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use fuser::{
    BsdFileFlags, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    InitFlags, KernelConfig, LockOwner, MountOption, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyWrite, Request, Session, TimeOrNow, WriteFlags,
};
use parking_lot::Mutex;

/// Longest piece that the kernel reads or writes, as in a mount of a cluster.
const REQUEST_BYTES: u32 = 1 << 20;
/// How long the kernel may believe names and attributes. Nothing changes but by its own requests.
const BELIEVED: Duration = Duration::from_secs(3600);
/// Numbers are not used again.
const GENERATION: Generation = Generation(0);

struct Empty {
    tree: Mutex<Tree>,
    zeros: Vec<u8>,
}

struct Tree {
    nodes: HashMap<INodeNo, Node>,
    /// The number that was given last.
    last: INodeNo,
}

/// A file or directory.
struct Node {
    kind: FileType,
    /// Of a file, in bytes.
    size: u64,
    /// What is in a directory.
    names: HashMap<OsString, INodeNo>,
}

impl Node {
    fn new(kind: FileType) -> Node {
        Node { kind, size: 0, names: HashMap::new() }
    }
}

/// `None` is always "no such file".
impl Tree {
    fn attributes(&self, number: INodeNo) -> Option<FileAttr> {
        let node = self.nodes.get(&number)?;
        let epoch = SystemTime::UNIX_EPOCH;
        Some(FileAttr {
            ino: number,
            size: node.size,
            blocks: node.size.div_ceil(512),
            atime: epoch,
            mtime: epoch,
            ctime: epoch,
            crtime: epoch,
            kind: node.kind,
            perm: 0o755,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        })
    }

    fn find(&self, parent: INodeNo, name: &OsStr) -> Option<FileAttr> {
        let number = *self.nodes.get(&parent)?.names.get(name)?;
        self.attributes(number)
    }

    fn make(&mut self, parent: INodeNo, name: &OsStr, kind: FileType) -> Option<FileAttr> {
        let number = INodeNo(self.last.0 + 1);
        self.nodes.get_mut(&parent)?.names.insert(name.to_owned(), number);
        self.nodes.insert(number, Node::new(kind));
        self.last = number;
        self.attributes(number)
    }

    fn remove(&mut self, parent: INodeNo, name: &OsStr) -> Option<()> {
        let number = self.nodes.get_mut(&parent)?.names.remove(name)?;
        self.nodes.remove(&number);
        Some(())
    }

    fn rename(&mut self, (parent, name): (INodeNo, &OsStr), (to, new_name): (INodeNo, &OsStr)) -> Option<()> {
        let number = self.nodes.get_mut(&parent)?.names.remove(name)?;
        if let Some(replaced) = self.nodes.get_mut(&to)?.names.insert(new_name.to_owned(), number) {
            self.nodes.remove(&replaced);
        }
        Some(())
    }

    /// Some of the names in a directory: those with greater numbers than `after`, in the order of the numbers. So a listing goes on
    /// at the right place even if names are removed meanwhile.
    fn list(&self, directory: INodeNo, after: u64) -> Vec<(INodeNo, FileType, &OsStr)> {
        let names = self.nodes.get(&directory).into_iter().flat_map(|node| &node.names);
        let later = names.filter(|(_, number)| number.0 > after);
        let mut listed: Vec<_> = later
            .filter_map(|(name, number)| Some((*number, self.nodes.get(number)?.kind, name.as_os_str())))
            .collect();
        listed.sort_unstable_by_key(|(number, _, _)| *number);
        listed
    }
}

impl Empty {
    fn new() -> Empty {
        let nodes = HashMap::from([(INodeNo::ROOT, Node::new(FileType::Directory))]);
        let tree = Mutex::new(Tree { nodes, last: INodeNo::ROOT });
        Empty { tree, zeros: vec![0; REQUEST_BYTES as usize] }
    }
}

fn send_entry(reply: ReplyEntry, found: Option<FileAttr>) {
    match found {
        Some(attributes) => reply.entry(&BELIEVED, &attributes, GENERATION),
        None => reply.error(Errno::ENOENT),
    }
}

fn send_attributes(reply: ReplyAttr, found: Option<FileAttr>) {
    match found {
        Some(attributes) => reply.attr(&BELIEVED, &attributes),
        None => reply.error(Errno::ENOENT),
    }
}

fn send_done(reply: ReplyEmpty, done: Option<()>) {
    match done {
        Some(()) => reply.ok(),
        None => reply.error(Errno::ENOENT),
    }
}

/// Directories and files are opened and released by what `fuser` does if nothing else is said.
impl Filesystem for Empty {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // An older kernel does without.
        let _ = config.add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS);
        // It is within the limits that fuser checks.
        let _ = config.set_max_write(REQUEST_BYTES);
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.tree.lock().find(parent, name);
        send_entry(reply, found);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let found = self.tree.lock().attributes(ino);
        send_attributes(reply, found);
    }

    /// Only a new length is kept.
    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        _: Option<u32>,
        _: Option<u32>,
        _: Option<u32>,
        size: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let mut tree = self.tree.lock();
        if let (Some(size), Some(node)) = (size, tree.nodes.get_mut(&ino)) {
            node.size = size;
        }
        let found = tree.attributes(ino);
        drop(tree);
        send_attributes(reply, found);
    }

    fn mkdir(&self, _: &Request, parent: INodeNo, name: &OsStr, _: u32, _: u32, _: Owner, reply: ReplyEntry) {
        let made = self.tree.lock().make(parent, name, FileType::Directory);
        send_entry(reply, made);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let removed = self.tree.lock().remove(parent, name);
        send_done(reply, removed);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let removed = self.tree.lock().remove(parent, name);
        send_done(reply, removed);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if !flags.is_empty() {
            reply.error(Errno::EINVAL);
            return;
        }
        let renamed = self.tree.lock().rename((parent, name), (newparent, newname));
        send_done(reply, renamed);
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: u32,
        _: u32,
        _: i32,
        _: bool,
        _: Owner,
        reply: ReplyCreate,
    ) {
        let made = self.tree.lock().make(parent, name, FileType::RegularFile);
        match made {
            Some(attributes) => {
                reply.created(&BELIEVED, &attributes, GENERATION, FileHandle(0), FopenFlags::empty());
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        reply.data(&self.zeros[..size.min(REQUEST_BYTES) as usize]);
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        if let Some(node) = self.tree.lock().nodes.get_mut(&ino) {
            node.size = node.size.max(offset + data.len() as u64);
        }
        reply.written(data.len() as u32);
    }

    /// Without this, the kernel would not ask any more when a file is closed.
    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply.ok();
    }

    fn readdir(&self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        for (number, kind, name) in self.tree.lock().list(ino, offset) {
            if reply.add(number, number.0, kind, name) {
                break;
            }
        }
        reply.ok();
    }
}

/// Mounts, says so, and answers the kernel until it is unmounted or standard input ends.
fn serve(mountpoint: &Path) -> io::Result<()> {
    let mut config = Config::default();
    let name = MountOption::FSName("eggs-empty-fuse".to_owned());
    config.mount_options = vec![name, MountOption::DefaultPermissions];
    // As a mount of a cluster does: with two processors, one thread is faster than two.
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = if processors <= 2 { 1 } else { processors.min(4) };
    (config.n_threads, config.clone_fd) = (Some(threads), threads > 1);
    let mut session = Session::new(Empty::new(), mountpoint, &config)?;
    let mut unmounter = session.unmount_callable();
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        if let Err(error) = unmounter.unmount() {
            eprintln!("eggs-empty-fuse: cannot unmount: {error}");
        }
    });
    println!("mounted {}", mountpoint.display());
    session.run()
}

fn main() -> ExitCode {
    let Some(mountpoint) = std::env::args_os().nth(1) else {
        eprintln!("usage: eggs-empty-fuse DIRECTORY");
        return ExitCode::from(2);
    };
    match serve(Path::new(&mountpoint)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("eggs-empty-fuse: {}: {error}", Path::new(&mountpoint).display());
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listings_go_on_after_removals() {
        let empty = Empty::new();
        let mut tree = empty.tree.lock();
        for name in ["a", "b", "c"] {
            tree.make(INodeNo::ROOT, OsStr::new(name), FileType::RegularFile).unwrap();
        }
        let first = tree.list(INodeNo::ROOT, 0)[0].0;
        tree.remove(INodeNo::ROOT, OsStr::new("a")).unwrap();
        tree.rename((INodeNo::ROOT, OsStr::new("c")), (INodeNo::ROOT, OsStr::new("d"))).unwrap();
        let left: Vec<&OsStr> =
            tree.list(INodeNo::ROOT, first.0).into_iter().map(|(_, _, name)| name).collect();
        assert_eq!(left, ["b", "d"]);
    }
}
