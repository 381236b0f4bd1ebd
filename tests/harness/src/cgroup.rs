//! A cgroup that limits the memory of the programs in it, as a container or a systemd unit does.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

const ROOT: &str = "/sys/fs/cgroup";
/// Programs run in this child of the limited cgroup, so they must look at the parents of their own to find
/// the limit.
const CHILD: &str = "programs";

/// The cgroup is removed when this is dropped, so its programs must have ended by then.
#[derive(Debug)]
pub struct MemoryCgroup {
    path: PathBuf,
}

impl MemoryCgroup {
    /// Creates a cgroup without swap. Version 1 gets a hard limit, and version 2 gets only `memory.high`.
    ///
    /// # Panics
    /// If the caller may not create a cgroup with the memory controller.
    pub fn new(limit_bytes: u64) -> MemoryCgroup {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("eggs-tests-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let (parent, limit_file, swap_file) = match own_cgroup("memory") {
            Some(own) => (own, "memory.limit_in_bytes", "memory.swappiness"),
            None => (parent_in_version_2(), "memory.high", "memory.swap.max"),
        };
        let cgroup = MemoryCgroup { path: parent.join(name) };
        fs::create_dir(&cgroup.path).expect("a new cgroup");
        fs::write(cgroup.path.join(limit_file), limit_bytes.to_string()).expect("a limit of memory");
        // A kernel without swap has no such file.
        let _ = fs::write(cgroup.path.join(swap_file), "0");
        fs::create_dir(cgroup.path.join(CHILD)).expect("a child cgroup");
        cgroup
    }

    /// Makes `command` start in this cgroup.
    ///
    /// # Panics
    /// If the cgroup is gone.
    pub fn confine<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        let members = self.path.join(CHILD).join("cgroup.procs");
        let mut members = File::options().write(true).open(members).expect("the members of a cgroup");
        // SAFETY: the closure only calls write(2), which is safe between fork and exec. Process id 0 means
        // the caller.
        unsafe { command.pre_exec(move || members.write_all(b"0")) }
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(self.path.join(CHILD));
        let _ = fs::remove_dir(&self.path);
    }
}

/// Returns this process's cgroup in the hierarchy of `controller`. The hierarchy of version 2 has an empty
/// name.
fn own_cgroup(controller: &str) -> Option<PathBuf> {
    let memberships = fs::read_to_string("/proc/self/cgroup").ok()?;
    let prefix = format!("{controller}:/");
    let own = memberships.lines().find_map(|line| line.split_once(':')?.1.strip_prefix(&prefix))?;
    Some(Path::new(ROOT).join(controller).join(own))
}

/// Returns the nearest ancestor that delegates the memory controller. In cgroup version 2, a cgroup with
/// processes cannot delegate controllers to its children.
fn parent_in_version_2() -> PathBuf {
    let delegates_memory = |cgroup: &&Path| {
        let controllers = fs::read_to_string(cgroup.join("cgroup.subtree_control")).unwrap_or_default();
        controllers.split_whitespace().any(|controller| controller == "memory")
    };
    let own = own_cgroup("").expect("a cgroup of this process");
    own.ancestors().find(delegates_memory).expect("a cgroup with the memory controller").to_owned()
}
