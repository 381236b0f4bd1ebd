//! Text encodings of paths, inodes and instants in the API. JSON has neither byte strings nor 64-bit
//! integers.

use std::fmt::Write as _;
use std::time::SystemTime;

use bytes::Bytes;
use eggs_client::Metadata;
use eggs_proto::{InodeId, Time};
use eggs_trees::ClusterPath;
use percent_encoding::percent_decode_str;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Nanoseconds since 1970, in decimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Instant(pub Time);

/// A name, or a part of one. `%` and bytes that are not UTF-8 are written as `%XX`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EncodedName(pub Bytes);

/// An absolute path, written like a [`EncodedName`].
#[derive(Debug, Clone)]
pub(crate) struct Path(pub ClusterPath);

/// An inode id, written in hexadecimal with a `0x` prefix.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Inode(pub InodeId);

impl Instant {
    /// Returns `None` if the time is unset.
    pub fn of(time: Time) -> Option<Instant> {
        (!time.is_unset()).then_some(Instant(time))
    }

    pub fn of_system(time: SystemTime) -> Instant {
        let nanoseconds = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos();
        Instant(Time(u64::try_from(nanoseconds).unwrap_or(u64::MAX)))
    }

    /// Returns the modification time, or `None` if it is unknown or before 1970.
    pub fn modified(metadata: &Metadata) -> Option<Instant> {
        Instant::of(metadata.mtime).filter(|time| i64::try_from(time.0.0).is_ok())
    }

    /// Converts to the client library's time, where an unset value means now.
    pub fn or_now(instant: Option<Instant>) -> Time {
        instant.map_or(Time::ZERO, |instant| instant.0)
    }

    /// Returns the last instant before `time`.
    pub fn before(time: Time) -> Instant {
        Instant(Time(time.0.saturating_sub(1)))
    }
}

/// Returns the key by which people expect names to be sorted: `a` comes before `B`, and `2` before `10`.
pub(crate) fn sort_key(name: &[u8]) -> Vec<u8> {
    let lowercase = String::from_utf8_lossy(name).to_lowercase();
    let mut key = Vec::with_capacity(lowercase.len());
    for run in lowercase.as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit()) {
        if run[0].is_ascii_digit() {
            // A number with fewer digits is the smaller one.
            let number = &run[run.iter().take_while(|&&digit| digit == b'0').count()..];
            key.extend([b'0', u8::try_from(number.len()).unwrap_or(u8::MAX)]);
            key.extend(number);
        } else {
            key.extend(run);
        }
    }
    key
}

fn encode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(&chunk.valid().replace('%', "%25"));
        for byte in chunk.invalid() {
            let _ = write!(text, "%{byte:02X}");
        }
    }
    text
}

impl Serialize for Instant {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0.0)
    }
}

impl<'de> Deserialize<'de> for Instant {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Instant, D::Error> {
        let nanoseconds = String::deserialize(deserializer)?.parse::<i64>().ok();
        let time = nanoseconds.and_then(|number| u64::try_from(number).ok()).map(Time);
        time.and_then(Instant::of).ok_or_else(|| D::Error::custom("nanoseconds since 1970 are expected"))
    }
}

impl Serialize for EncodedName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for EncodedName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<EncodedName, D::Error> {
        Ok(EncodedName(percent_decode_str(&String::deserialize(deserializer)?).collect()))
    }
}

impl Serialize for Path {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&encode(self.0.as_bytes()))
    }
}

impl<'de> Deserialize<'de> for Path {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Path, D::Error> {
        ClusterPath::parse(&EncodedName::deserialize(deserializer)?.0).map(Path).map_err(D::Error::custom)
    }
}

impl<'de> Deserialize<'de> for Inode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Inode, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map(Inode)
            .map_err(|_| D::Error::custom("an inode is expected"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    #[test]
    fn numbers_in_names_sort_by_value() {
        let names =
            ["9", "10", "a", "B", "photo 2", "Photo 03", "photo 10", "photo 10b", "photo.jpg", "photos"];
        assert!(names.is_sorted_by(|one, next| sort_key(one.as_bytes()) < sort_key(next.as_bytes())));
    }

    #[test]
    fn names_round_trip_through_json() {
        for (bytes, text) in [(&b"a b+\n"[..], "a b+\n"), (b"%41", "%2541"), (b"\xff\xc3\xa9\xc3", "%FFé%C3")]
        {
            let name = EncodedName(Bytes::from_static(bytes));
            assert_eq!(to_value(&name).unwrap(), text);
            assert_eq!(from_value::<EncodedName>(json!(text)).unwrap(), name);
        }
    }

    #[test]
    fn invalid_paths_and_instants_are_rejected() {
        for path in ["", "a", "/a/../b", "/a/%2E%2E", "/%00"] {
            assert!(from_value::<Path>(json!(path)).is_err(), "{path}");
        }
        for instant in ["", "0", "-1", "1.5", "18446744073709551615"] {
            assert!(from_value::<Instant>(json!(instant)).is_err(), "{instant}");
        }
    }
}
