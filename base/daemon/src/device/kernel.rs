//! Traces a path to its underlying hardware, using the kernel's information in `/sys` and `/proc`.
//!
//! The nodes in `/dev` are only a fallback, because containers and units with `PrivateDevices=yes` do not
//! have them.
//!
//! | storage | counts as |
//! |---|---|
//! | a partition | its drive |
//! | an NVMe namespace | its controller or subsystem |
//! | a loop device | the drive of its file |
//! | device-mapper, RAID or btrfs | the drive below it; several drives make one device, which is named after all of them |
//! | a ZFS dataset or volume | its pool |
//! | a mergerfs | the drives of all its branches |
//! | anything else, such as tmpfs or NFS | a device of its own |

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxFlags};

use super::BackingStorage;

/// Maximum number of device layers to follow, for example from a loop device through LUKS and LVM to a
/// partition.
const LAYERS_MAX: u32 = 16;
/// The kernel's limit for the value of an extended attribute.
const XATTR_BYTES_MAX: usize = 64 << 10;

pub(super) struct KernelDeviceInfo<'a> {
    /// The directory with `sys`, `proc`, `run` and `dev`. It is `/` except in tests.
    root: &'a Path,
    mounts: Vec<MountinfoEntry>,
}

/// A line of `/proc/self/mountinfo`.
#[derive(Debug)]
struct MountinfoEntry {
    id: u64,
    /// The device number of the file system, as `MAJOR:MINOR`. In mountinfo, unlike in `stat`, all subvolumes
    /// of a btrfs have the same number.
    file_system: String,
    point: PathBuf,
    kind: String,
    source: PathBuf,
}

impl KernelDeviceInfo<'_> {
    pub fn new(root: &Path) -> KernelDeviceInfo<'_> {
        let mounts = std::fs::read(root.join("proc/self/mountinfo")).unwrap_or_default();
        KernelDeviceInfo {
            root,
            mounts: mounts.split(|&byte| byte == b'\n').filter_map(parse_mount).collect(),
        }
    }

    /// Returns the storage behind `path`, or `None` if the path does not exist.
    pub fn storage_of(&self, path: &Path) -> Option<BackingStorage> {
        self.follow_path(path, LAYERS_MAX)
    }

    fn follow_path(&self, path: &Path, layers: u32) -> Option<BackingStorage> {
        let layers = layers.checked_sub(1)?;
        let number = path.metadata().ok()?.dev();
        let name = number_name(number);
        if rustix::fs::major(number) != 0 {
            return Some(storage(self.drive_of(&name, layers), &name, &name));
        }
        let path = path.canonicalize().ok()?;
        let Some(mount) = self.mount_of(&path) else { return Some(storage(name.clone(), &name, &name)) };
        let union = (mount.kind == "fuse.mergerfs").then(|| self.follow_union(&path, layers));
        let found = union.flatten().or_else(|| self.follow_mount(mount, layers));
        Some(found.unwrap_or_else(|| storage(name.clone(), &name, &name)))
    }

    /// Returns the mount that contains the canonical path `path`.
    fn mount_of(&self, path: &Path) -> Option<&MountinfoEntry> {
        let stat = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok();
        let id =
            stat.filter(|stat| stat.stx_mask & StatxFlags::MNT_ID.bits() != 0).map(|stat| stat.stx_mnt_id);
        let above = self.mounts.iter().filter(|mount| path.starts_with(&mount.point));
        // Kernels before 5.8 report no mount id. If a directory has several mounts, the last mount hides the
        // earlier ones.
        above.max_by_key(|mount| (Some(mount.id) == id, mount.point.components().count()))
    }

    /// Returns the storage of a file system whose device number does not belong to a block device. Returns
    /// `None` if the mount's source names neither a device nor a pool.
    fn follow_mount(&self, mount: &MountinfoEntry, layers: u32) -> Option<BackingStorage> {
        let file_system = &mount.file_system;
        if mount.kind == "zfs" {
            let pool = pool_name(mount.source.iter().next()?);
            return Some(storage(pool.clone(), file_system, &pool));
        }
        let node = mount.source.strip_prefix("/dev").ok()?;
        let drive = match self.device_of_node(node) {
            Some(device) => joined(self.btrfs_members(device).map(|member| self.drive_of(&member, layers))),
            None => None,
        };
        Some(storage(drive.unwrap_or_else(|| mount.source.display().to_string()), file_system, file_system))
    }

    /// Returns the combined storage of all visible branches of the mergerfs that contains `path`.
    fn follow_union(&self, path: &Path, layers: u32) -> Option<BackingStorage> {
        let mut value = vec![0; XATTR_BYTES_MAX];
        let length = path.ancestors().find_map(|top| {
            rustix::fs::getxattr(top.join(".mergerfs"), "user.mergerfs.srcmounts", &mut value[..]).ok()
        })?;
        let branches = value[..length].split(|&byte| byte == b':').map(OsStr::from_bytes);
        branches.filter_map(|branch| self.follow_path(Path::new(branch), layers)).reduce(|mut all, branch| {
            all.drives.extend(branch.drives);
            all.file_systems.extend(branch.file_systems);
            all.pools.extend(branch.pools);
            all
        })
    }

    /// Returns the `MAJOR:MINOR` of a block device, given its path relative to `/dev`.
    fn device_of_node(&self, node: &Path) -> Option<String> {
        let devices = self.root.join("sys/class/block");
        let folder = match node.strip_prefix("mapper") {
            Ok(name) => entries(&devices).find(|device| {
                line_of(&device.join("dm/name")).is_some_and(|other| Path::new(&other) == name)
            }),
            Err(_) => Some(devices.join(node)),
        };
        folder.and_then(|folder| line_of(&folder.join("dev"))).or_else(|| {
            let node = self.root.join("dev").join(node).metadata().ok()?;
            node.file_type().is_block_device().then(|| number_name(node.rdev()))
        })
    }

    /// Returns all devices of the btrfs on `device`, or only `device` if it has no btrfs.
    fn btrfs_members(&self, device: String) -> impl Iterator<Item = String> {
        let mut file_systems =
            entries(&self.root.join("sys/fs/btrfs")).map(|fs| numbers_in(&fs.join("devices")));
        let members = file_systems.find(|members| members.contains(&device));
        members.unwrap_or_else(|| vec![device]).into_iter()
    }

    /// Follows the block device `MAJOR:MINOR` down to the hardware, and returns a name for that hardware.
    fn drive_of(&self, device: &str, layers: u32) -> String {
        let below = layers.checked_sub(1).and_then(|layers| self.drive_below(device, layers));
        below.unwrap_or_else(|| device.to_owned())
    }

    fn drive_below(&self, device: &str, layers: u32) -> Option<String> {
        let folder = self.root.join("sys/dev/block").join(device).canonicalize().ok()?;
        if folder.join("partition").exists() {
            return Some(self.drive_of(&line_of(&folder.join("../dev"))?, layers));
        }
        if let Some(file) = line_of(&folder.join("loop/backing_file")) {
            return joined(self.follow_path(Path::new(&file), layers)?.drives.into_iter());
        }
        let name = folder.file_name()?.as_bytes();
        if name.starts_with(b"nvme") {
            let controller = folder.join("device").canonicalize().ok()?;
            return Some(controller.file_name()?.display().to_string());
        }
        if name.starts_with(b"zd") {
            return Some(self.pool_of_volume(device));
        }
        joined(numbers_in(&folder.join("slaves")).iter().map(|part| self.drive_of(part, layers)))
    }

    /// Returns the pool of a ZFS volume. Unless the machine has a single pool, only udev has this
    /// information. Volumes of unknown pools count as one device, since they may well fail together.
    fn pool_of_volume(&self, device: &str) -> String {
        let udev =
            std::fs::read_to_string(self.root.join(format!("run/udev/data/b{device}"))).unwrap_or_default();
        if let Some((pool, _)) = udev.lines().find_map(|line| line.strip_prefix("S:zvol/")?.split_once('/')) {
            return pool_name(OsStr::new(pool));
        }
        let pools =
            entries(&self.root.join("proc/spl/kstat/zfs")).filter(|pool| pool.is_dir()).collect::<Vec<_>>();
        match &pools[..] {
            [only] => pool_name(only.file_name().unwrap_or_default()),
            _ => "volumes of unknown pools".to_owned(),
        }
    }
}

fn storage(drive: String, file_system: &str, pool: &str) -> BackingStorage {
    BackingStorage {
        boot: None,
        drives: [drive].into(),
        file_systems: [file_system.to_owned()].into(),
        pools: [pool.to_owned()].into(),
    }
}

/// Returns the name of a device that is made of `drives`. Two devices on the same set of drives get the same
/// name.
fn joined(drives: impl Iterator<Item = String>) -> Option<String> {
    let drives = drives.collect::<Vec<_>>();
    let parts = drives.iter().flat_map(|drive| drive.split('+')).collect::<BTreeSet<_>>();
    (!parts.is_empty()).then(|| Vec::from_iter(parts).join("+"))
}

fn pool_name(pool: &OsStr) -> String {
    format!("pool {}", pool.display())
}

fn number_name(device: u64) -> String {
    format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device))
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Returns the `MAJOR:MINOR` of each block device that a sysfs directory links to.
fn numbers_in(folder: &Path) -> Vec<String> {
    entries(folder).filter_map(|device| line_of(&device.join("dev"))).collect()
}

fn line_of(file: &Path) -> Option<String> {
    Some(std::fs::read_to_string(file).ok()?.trim_end_matches('\n').to_owned())
}

/// Parses `ID PARENT MAJOR:MINOR ROOT POINT OPTIONS… - KIND SOURCE OPTIONS`.
fn parse_mount(line: &[u8]) -> Option<MountinfoEntry> {
    let text = |field: &[u8]| String::from_utf8_lossy(field).into_owned();
    let mut fields = line.split(|&byte| byte == b' ');
    let id = text(fields.next()?).parse().ok()?;
    let file_system = text(fields.nth(1)?);
    let point = unescaped(fields.nth(1)?);
    let mut fields = fields.skip_while(|field| *field != b"-").skip(1);
    let kind = text(fields.next()?);
    Some(MountinfoEntry { id, file_system, point, kind, source: unescaped(fields.next()?) })
}

/// Decodes a mountinfo field, in which the kernel escapes blanks and backslashes in octal, as in `\040`.
fn unescaped(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|&byte| byte == b'\\');
    let mut bytes = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at(part.len().min(3));
        bytes.extend(u8::from_str_radix(&String::from_utf8_lossy(digits), 8));
        bytes.extend_from_slice(rest);
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    /// A temporary directory tree that mocks `/sys`, `/proc` and `/run`. It has no `/dev`.
    struct MockMachine(tempfile::TempDir);

    impl MockMachine {
        /// Creates a machine with two partitioned drives.
        fn new() -> MockMachine {
            let machine = MockMachine(tempfile::tempdir().unwrap());
            for (number, name) in [("908:0", "sda"), ("908:16", "sdb")] {
                machine.add(number, name, &[]);
            }
            for (number, name) in
                [("908:1", "sda1"), ("908:2", "sda2"), ("908:17", "sdb1"), ("908:18", "sdb2")]
            {
                machine.add_partition(number, &name[..3], name);
            }
            machine
        }

        fn path(&self, path: &str) -> PathBuf {
            let path = self.0.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        }

        fn write(&self, path: &str, text: &str) {
            fs::write(self.path(path), format!("{text}\n")).unwrap();
        }

        fn link(&self, link: &str, target: &str) {
            symlink(self.0.path().join(target), self.path(link)).unwrap();
        }

        /// Adds a block device in `sys/devices/FOLDER`, which is made of the devices named `parts`.
        fn add(&self, number: &str, folder: &str, parts: &[&str]) {
            let name = folder.rsplit('/').next().unwrap();
            let folder = format!("sys/devices/{folder}");
            self.write(&format!("{folder}/dev"), number);
            self.link(&format!("sys/dev/block/{number}"), &folder);
            self.link(&format!("sys/class/block/{name}"), &folder);
            for part in parts {
                self.link(&format!("{folder}/slaves/{part}"), &format!("sys/class/block/{part}"));
            }
        }

        fn add_partition(&self, number: &str, drive: &str, name: &str) {
            self.add(number, &format!("{drive}/{name}"), &[]);
            self.write(&format!("sys/devices/{drive}/{name}/partition"), "1");
        }

        fn drive(&self, device: &str) -> String {
            KernelDeviceInfo::new(self.0.path()).drive_of(device, LAYERS_MAX)
        }

        fn mounted_at(&self, path: &str) -> Option<BackingStorage> {
            let kernel = KernelDeviceInfo::new(self.0.path());
            kernel.follow_mount(kernel.mount_of(Path::new(path)).unwrap(), LAYERS_MAX)
        }
    }

    #[test]
    fn stacked_block_devices_resolve_to_their_physical_drives() {
        let machine = MockMachine::new();
        machine.add("953:0", "dm-0", &["sda1", "sda2"]);
        machine.add("953:1", "dm-1", &["dm-0"]);
        machine.add("953:2", "dm-2", &["dm-2"]);
        machine.add("909:0", "md0", &["sda1", "sdb1"]);
        machine.add("909:1", "md1", &["sdb2", "sda2"]);
        machine.add("907:0", "loop0", &[]);
        machine.write("sys/devices/loop0/loop/backing_file", machine.0.path().to_str().unwrap());
        machine.add("907:1", "loop1", &[]);
        machine.write("sys/devices/loop1/loop/backing_file", "/not/in/this/container");

        let of_file = KernelDeviceInfo::new(machine.0.path()).storage_of(machine.0.path()).unwrap();
        for (device, drive) in [
            ("908:2", "908:0"),
            ("953:1", "908:0"),
            ("908:16", "908:16"),
            ("909:0", "908:0+908:16"),
            ("909:1", "908:0+908:16"),
            ("953:2", "953:2"),
            ("907:0", of_file.drives.first().unwrap()),
            ("907:1", "907:1"),
            ("999:9", "999:9"),
        ] {
            assert_eq!(machine.drive(device), drive, "{device}");
        }
    }

    #[test]
    fn nvme_namespaces_count_as_their_controller() {
        let machine = MockMachine::new();
        // With native multipath, the parent of a namespace is its subsystem.
        for (number, parent, name) in [
            ("959:0", "nvme0", "nvme0n1"),
            ("959:1", "nvme0", "nvme0n2"),
            ("959:2", "nvme-subsys1", "nvme1n1"),
            ("959:3", "nvme-subsys1", "nvme1n2"),
        ] {
            machine.add(number, &format!("{parent}/{name}"), &[]);
            machine.link(&format!("sys/devices/{parent}/{name}/device"), &format!("sys/devices/{parent}"));
        }
        machine.add_partition("959:4", "nvme0/nvme0n2", "nvme0n2p1");
        let drives = ["959:0", "959:1", "959:4", "959:2", "959:3"].map(|device| machine.drive(device));
        assert_eq!(drives, ["nvme0", "nvme0", "nvme0", "nvme-subsys1", "nvme-subsys1"]);
    }

    #[test]
    fn btrfs_is_followed_to_its_drives_without_device_nodes() {
        let machine = MockMachine::new();
        machine.add("953:0", "dm-0", &["sda2"]);
        machine.write("sys/devices/dm-0/dm/name", "vault");
        machine.add("908:32", "sdc", &[]);
        for member in ["sdb1", "sdc"] {
            machine
                .link(&format!("sys/fs/btrfs/1234/devices/{member}"), &format!("sys/class/block/{member}"));
        }
        machine.write(
            "proc/self/mountinfo",
            "1 0 0:30 /root /none rw shared:1 - btrfs /dev/sda1 rw\n\
             2 1 0:30 /home /none/my\\040home rw - btrfs /dev/sda1 rw\n\
             3 1 0:31 / /none/vault rw - btrfs /dev/mapper/vault rw\n\
             4 1 0:32 / /none/raid rw - btrfs /dev/sdc rw\n\
             5 1 0:33 / /none/unknown rw - btrfs /dev/root rw",
        );
        for (path, drive, file_system) in [
            ("/none/var", "908:0", "0:30"),
            ("/none/my home/x", "908:0", "0:30"),
            ("/none/vault", "908:0", "0:31"),
            ("/none/raid", "908:16+908:32", "0:32"),
            ("/none/unknown", "/dev/root", "0:33"),
        ] {
            assert_eq!(
                machine.mounted_at(path),
                Some(storage(drive.into(), file_system, file_system)),
                "{path}"
            );
        }
        assert_eq!(
            KernelDeviceInfo::new(machine.0.path()).mount_of(Path::new("/none/my home/x")).unwrap().id,
            2
        );
    }

    #[test]
    fn zfs_datasets_and_volumes_count_as_their_pool() {
        let machine = MockMachine::new();
        machine.write(
            "proc/self/mountinfo",
            "3 1 0:40 / /none/a rw - zfs tank/a rw\n\
             4 1 0:41 / /none/b rw - zfs tank/b rw\n\
             5 4 0:42 / /none/b rw - tmpfs tmpfs rw",
        );
        assert_eq!(machine.mounted_at("/none/a/x"), Some(storage("pool tank".into(), "0:40", "pool tank")));
        assert_eq!(machine.mounted_at("/none/b"), None);

        machine.add("930:0", "zd0", &[]);
        machine.add("930:16", "zd16", &[]);
        machine.add_partition("930:17", "zd16", "zd16p1");
        let drives = || ["930:0", "930:17"].map(|device| machine.drive(device));
        machine.write("proc/spl/kstat/zfs/arcstats", "");
        machine.write("proc/spl/kstat/zfs/tank/state", "ONLINE");
        assert_eq!(drives(), ["pool tank"; 2]);
        machine.write("proc/spl/kstat/zfs/fast/state", "ONLINE");
        assert_eq!(drives(), ["volumes of unknown pools"; 2]);
        machine.write("run/udev/data/b930:0", "S:disk/by-uuid/1\nS:zvol/tank/vm/a");
        machine.write("run/udev/data/b930:16", "S:zvol/fast/b");
        assert_eq!(drives(), ["pool tank", "pool fast"]);
    }
}
