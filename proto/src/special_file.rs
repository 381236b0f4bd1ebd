//! Pipes, sockets and devices, which have names but no contents. When a program opens one, the kernel of its
//! host provides the behaviour.

use std::fmt;

/// A type of file that mknod(2) creates, other than a regular file.
///
/// A special file has a file id with this number in bits 52–49. 0.1.0 programs refuse a whole listing if they
/// do not know the type of one entry, so to them it appears as an empty file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum SpecialFile {
    Fifo = 1,
    CharacterDevice = 2,
    BlockDevice = 6,
    Socket = 12,
}

impl SpecialFile {
    /// Returns the special file type with this number, if there is one.
    pub fn from_number(number: u32) -> Option<SpecialFile> {
        match number {
            1 => Some(SpecialFile::Fifo),
            2 => Some(SpecialFile::CharacterDevice),
            6 => Some(SpecialFile::BlockDevice),
            12 => Some(SpecialFile::Socket),
            _ => None,
        }
    }

    /// Returns the special file type from the `st_mode` of stat(2), whose type bits use the same numbers.
    pub fn of_mode(mode: u32) -> Option<SpecialFile> {
        SpecialFile::from_number((mode >> 12) & 15)
    }

    pub fn is_device(self) -> bool {
        matches!(self, SpecialFile::CharacterDevice | SpecialFile::BlockDevice)
    }

    /// Returns the type's name as `stat` prints it.
    pub fn as_str(self) -> &'static str {
        match self {
            SpecialFile::Fifo => "FIFO",
            SpecialFile::CharacterDevice => "CHARACTER_DEVICE",
            SpecialFile::BlockDevice => "BLOCK_DEVICE",
            SpecialFile::Socket => "SOCKET",
        }
    }
}

/// Formats the type as human-readable text.
impl fmt::Display for SpecialFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SpecialFile::Fifo => "named pipe",
            SpecialFile::CharacterDevice => "character device",
            SpecialFile::BlockDevice => "block device",
            SpecialFile::Socket => "socket",
        })
    }
}

/// The number of a device, packed as Linux does: 12 bits major, and 20 bits minor number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Device(pub u32);

impl Device {
    pub fn major(self) -> u32 {
        (self.0 >> 8) & 0xfff
    }

    pub fn minor(self) -> u32 {
        (self.0 & 0xff) | ((self.0 >> 12) & 0xf_ff00)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_numbers_match_linux() {
        let modes = [(0o010_644, SpecialFile::Fifo), (0o020_600, SpecialFile::CharacterDevice)];
        for (mode, special) in
            modes.into_iter().chain([(0o060_000, SpecialFile::BlockDevice), (0o140_777, SpecialFile::Socket)])
        {
            assert_eq!(SpecialFile::of_mode(mode), Some(special));
            assert_eq!(SpecialFile::from_number(special as u32), Some(special));
        }
        for ordinary in [0o644, 0o100_644, 0o040_755, 0o120_777] {
            assert_eq!(SpecialFile::of_mode(ordinary), None);
        }
    }

    #[test]
    fn device_numbers_are_unpacked_as_linux_does() {
        let numbers = |device: Device| (device.major(), device.minor());
        assert_eq!(numbers(Device(0x0103)), (1, 3), "/dev/null");
        assert_eq!(numbers(Device(0xabcd_efef)), (0xdef, 0xabcef));
        assert_eq!(numbers(Device(u32::MAX)), (0xfff, 0xf_ffff));
    }
}
