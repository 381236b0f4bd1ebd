//! Finds the physical device of a path, so that the cluster knows which folders are lost together.
//!
//! A partition counts as its disk, a loop device as the device of its file, and a device-mapper or RAID device as the one device below
//! it. One with several devices below counts as a device of its own, and so does a file system that names none, such as tmpfs or NFS.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// It differs between machines. All containers of one machine share it, unlike `/etc/machine-id`.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
const MOUNTS: &str = "/proc/self/mountinfo";
/// A link for each block device, named `MAJOR:MINOR`.
const BLOCK_DEVICES: &str = "/sys/dev/block";
/// The most layers that are followed, as from a loop device through LUKS and LVM to a partition.
const LAYERS_MAX: u32 = 16;

/// A number that is equal for paths on one physical device, in all processes and containers of this machine until it restarts, and differs
/// between machines. 0: not known. It blocks if the file system hangs.
pub fn of(path: &Path) -> u64 {
    let Ok(machine) = std::fs::read_to_string(BOOT_ID) else { return 0 };
    let mounts = std::fs::read(MOUNTS).unwrap_or_default();
    let kernel = Kernel { block_devices: Path::new(BLOCK_DEVICES), mounts: &mounts };
    let Some(device) = kernel.device_of(path, LAYERS_MAX) else { return 0 };
    let high = crc32fast::hash(machine.as_bytes());
    let low = crc32fast::hash(format!("{machine}{device}").as_bytes());
    (u64::from(high) << 32 | u64::from(low)).max(1)
}

/// What the kernel says about its devices.
struct Kernel<'a> {
    block_devices: &'a Path,
    /// The contents of [`MOUNTS`].
    mounts: &'a [u8],
}

/// A line of [`MOUNTS`].
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    point: PathBuf,
    kind: String,
    source: PathBuf,
}

impl Kernel<'_> {
    /// A name of the path's device that is unique on this machine.
    fn device_of(&self, path: &Path, layers: u32) -> Option<String> {
        let file_system = path.metadata().ok()?.dev();
        if rustix::fs::major(file_system) != 0 {
            return Some(self.lowest(&name(file_system), layers));
        }
        // Each subvolume of Btrfs and each dataset of ZFS has a number of its own.
        let mount = self.mount_of(&path.canonicalize().ok()?);
        Some(mount.and_then(|mount| self.source_of(&mount, layers)).unwrap_or_else(|| name(file_system)))
    }

    fn source_of(&self, mount: &Mount, layers: u32) -> Option<String> {
        if mount.kind == "zfs" {
            return Some(format!("pool {}", mount.source.iter().next()?.display()));
        }
        if !mount.source.starts_with("/dev") {
            return None;
        }
        match mount.source.metadata() {
            Ok(node) if node.file_type().is_block_device() => Some(self.lowest(&name(node.rdev()), layers)),
            // A container has no nodes of the machine's devices.
            _ => Some(mount.source.display().to_string()),
        }
    }

    /// The mount that has this canonical path. Of several on one folder, the last hides the others.
    fn mount_of(&self, path: &Path) -> Option<Mount> {
        let mounts = self.mounts.split(|&byte| byte == b'\n').filter_map(parse_mount);
        let above = mounts.filter(|mount| path.starts_with(&mount.point));
        above.max_by_key(|mount| mount.point.components().count())
    }

    /// Follows the block device `MAJOR:MINOR` down to the hardware.
    fn lowest(&self, device: &str, layers: u32) -> String {
        let below = layers.checked_sub(1).and_then(|layers| self.below(device, layers));
        below.unwrap_or_else(|| device.to_owned())
    }

    /// The one physical device that this one is made from.
    fn below(&self, device: &str, layers: u32) -> Option<String> {
        let folder = self.block_devices.join(device);
        let follow = |folder: PathBuf| Some(self.lowest(&line_of(&folder.join("dev"))?, layers));
        if folder.join("partition").exists() {
            return follow(folder.join(".."));
        }
        if let Some(file) = line_of(&folder.join("loop/backing_file")) {
            return self.device_of(Path::new(&file), layers);
        }
        let mut parts = folder.join("slaves").read_dir().ok()?.map(|part| follow(part.ok()?.path()));
        let first = parts.next()??;
        parts.all(|other| other.as_ref() == Some(&first)).then_some(first)
    }
}

fn name(device: u64) -> String {
    format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device))
}

fn line_of(file: &Path) -> Option<String> {
    Some(std::fs::read_to_string(file).ok()?.trim_end_matches('\n').to_owned())
}

/// Parses `ID PARENT MAJOR:MINOR ROOT POINT OPTIONS… - KIND SOURCE OPTIONS`.
fn parse_mount(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|&byte| byte == b' ');
    let point = unescaped(fields.nth(4)?);
    let mut fields = fields.skip_while(|field| *field != b"-").skip(1);
    let kind = String::from_utf8_lossy(fields.next()?).into_owned();
    Some(Mount { point, kind, source: unescaped(fields.next()?) })
}

/// The kernel writes blanks and backslashes as `\040`, in octal.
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

    #[test]
    fn folders_of_one_file_system_are_on_one_device() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("a")).unwrap();
        assert_ne!(of(root.path()), 0);
        assert_eq!(of(&root.path().join("a")), of(root.path()));
        assert_ne!(of(Path::new("/proc")), of(root.path()));
        assert_eq!(of(&root.path().join("missing")), 0);
    }

    #[test]
    fn layers_are_followed_down_to_one_device() {
        let root = tempfile::tempdir().unwrap();
        let block_devices = &root.path().join("block");
        fs::create_dir(block_devices).unwrap();
        let add = |number: &str, name: &str, parts: &[&str]| {
            let folder = root.path().join(name);
            fs::create_dir_all(folder.join("slaves")).unwrap();
            fs::write(folder.join("dev"), format!("{number}\n")).unwrap();
            if name.contains('/') {
                fs::write(folder.join("partition"), "1\n").unwrap();
            }
            for (n, part) in parts.iter().enumerate() {
                symlink(root.path().join(part), folder.join(format!("slaves/{n}"))).unwrap();
            }
            symlink(&folder, block_devices.join(number)).unwrap();
        };
        add("908:0", "sda", &[]);
        add("908:1", "sda/sda1", &[]);
        add("908:2", "sda/sda2", &[]);
        add("908:16", "sdb", &[]);
        add("953:0", "lvm", &["sda/sda1", "sda/sda2"]);
        add("953:1", "luks", &["lvm"]);
        add("909:0", "raid", &["sda/sda1", "sdb"]);
        add("953:2", "circle", &["circle"]);
        add("907:0", "loop0", &[]);
        fs::create_dir(root.path().join("loop0/loop")).unwrap();
        fs::write(root.path().join("loop0/loop/backing_file"), format!("{}\n", root.path().display()))
            .unwrap();

        let kernel = Kernel { block_devices, mounts: b"" };
        let of_file = kernel.device_of(root.path(), LAYERS_MAX).unwrap();
        for (device, lowest) in [
            ("908:2", "908:0"),
            ("953:1", "908:0"),
            ("908:16", "908:16"),
            ("909:0", "909:0"),
            ("953:2", "953:2"),
            ("907:0", &of_file),
            ("999:9", "999:9"),
        ] {
            assert_eq!(kernel.lowest(device, LAYERS_MAX), lowest, "{device}");
        }
    }

    #[test]
    fn subvolumes_and_datasets_count_as_their_source() {
        let mounts = b"1 0 0:30 /root / rw shared:1 - btrfs /dev/none3 rw\n\
            2 1 0:30 /home /my\\040home rw - btrfs /dev/none3 rw\n\
            3 1 0:40 / /tank/a rw - zfs tank/a rw\n\
            4 1 0:41 / /tank/b rw - zfs tank/b rw\n\
            5 4 0:42 / /tank/b rw - tmpfs tmpfs rw\n";
        let kernel = Kernel { block_devices: Path::new("/nowhere"), mounts };
        let source = |path: &str| kernel.source_of(&kernel.mount_of(Path::new(path)).unwrap(), LAYERS_MAX);
        assert_eq!(kernel.mount_of(Path::new("/my home/x")).unwrap().point, Path::new("/my home"));
        assert_eq!(source("/my home/x"), source("/var"));
        assert_eq!(source("/tank/a/x").as_deref(), Some("pool tank"));
        assert_eq!(source("/tank/b"), None);
    }
}
