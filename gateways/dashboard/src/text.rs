//! Text encodings of paths, inodes and instants in the API. JSON has neither byte strings nor 64-bit
//! integers.

use std::fmt::Write as _;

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
