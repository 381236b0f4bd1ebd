//! Names of directory entries, mounts and users.

use crate::ids::InodeId;
use crate::limits::{MOUNT_TEXT_BYTES_MAX, NAME_BYTES_MAX, USER_NAME_BYTES_MAX};

/// Suffix of the name under which `publish` removes the old tree.
pub const REPLACED: &[u8] = b".replaced-by-publish";
/// Prefix of the name under which the original tree waits for its removal after a move to another access
/// area.
pub const MOVED: &str = ".eggs-moved-";
/// Suffix that turns the name of a move's copy into the name of a directory whose key [`MOVER_KEY`] exists as
/// long as the moving process is alive.
pub const MOVER: &[u8] = b"-mover";
pub const MOVER_KEY: &str = "alive";
/// The directory that has the multipart uploads of S3.
pub const UPLOADS: &str = ".eggs-uploads";
/// An empty directory at the top of an export's bucket. Its marker says which copy of the cluster writes
/// there.
pub const EXPORT_OWNER: &str = ".eggs-export";
/// The extended attribute of a bucket that contains its lifecycle rules.
pub const LIFECYCLE: &str = "eggs.s3.lifecycle";
/// An extended attribute of the directories that are or were above the prefix of a lifecycle rule.
pub const ABOVE_RULE: &str = "eggs.s3.above_rule";
/// Prefix of the name of the copy that a move to another access area is making.
pub const MOVING: &str = ".eggs-moving-";

/// Suffix of the second name of an S3 key. The object `a` uses its second name while a directory has the name
/// `a`.
pub const BESIDE: &[u8] = b"\x01\xff";

/// Converts the normal file name of an S3 key to the alternative name that is used beside a directory, or the
/// reverse. Returns `None` if the result would not be a valid name.
pub fn other_of_key(name: &[u8]) -> Option<Vec<u8>> {
    let other = name.strip_suffix(BESIDE).map_or_else(|| [name, BESIDE].concat(), <[u8]>::to_vec);
    validate(&other).is_ok().then_some(other)
}

/// The name of a hard-linked file inside its hidden directory (anchor).
pub const ANCHORED: &[u8] = b"file";
/// Prefix of the names of stubs, which are the entries that temporarily own a new hard link in its file's
/// hidden directory.
pub const STUB: &str = "link-";

/// Returns the name of the deleted entry in a hard-linked file's hidden directory (anchor) that owns a new
/// link until the link gets its name on another shard.
pub fn stub(link: InodeId) -> String {
    format!("{STUB}{link}")
}

/// The reason why a name is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("a name cannot be empty")]
    Empty,
    #[error("'.' and '..' are not names")]
    Dots,
    #[error("a name cannot contain '/' or a zero byte")]
    Separator,
    #[error("file name too long (more than {NAME_BYTES_MAX} bytes)")]
    TooLong,
}

/// Checks a name by the POSIX rules: 1 to 255 bytes, none of them `/` or 0, and not `.` or `..`.
pub fn validate(name: &[u8]) -> Result<(), NameError> {
    match name {
        [] => Err(NameError::Empty),
        b"." | b".." => Err(NameError::Dots),
        _ if name.len() > NAME_BYTES_MAX => Err(NameError::TooLong),
        _ if name.iter().any(|&byte| byte == b'/' || byte == 0) => Err(NameError::Separator),
        _ => Ok(()),
    }
}

/// Converts a path or message to the form in which a mount registers it: one line of text of limited length.
pub fn mount_text(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let mut text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    text.truncate(text.floor_char_boundary(MOUNT_TEXT_BYTES_MAX));
    text
}

/// Returns whether a user name is valid: ASCII letters, digits, `.`, `_`, `-` and `@`, within the length
/// limit.
pub fn user_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
    (1..=USER_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed)
}

/// Prefix of a group's name when it is used in place of a user's name in grants. No user name can start with
/// it.
pub const GROUP_PREFIX: &str = "group:";

/// The user whose grants apply to unsigned S3 requests.
pub const ANONYMOUS: &str = "anonymous";
/// The user whose grants apply to unsigned S3 requests that read a snapshot. This is also the id by which a
/// gateway asks for these grants.
pub const ANONYMOUS_HISTORY: &str = "anonymous-history";
pub const ACCESS_KEY_PREFIX: &str = "EG";
/// The length of an access key's id, as at AWS.
pub const ACCESS_KEY_BYTES: usize = 20;

/// Returns whether an access key id is valid: the prefix, followed by base32.
pub fn access_key_id(id: &str) -> bool {
    let is_base32 = id.bytes().all(|byte| matches!(byte, b'A'..=b'Z' | b'2'..=b'7'));
    id.len() == ACCESS_KEY_BYTES && id.starts_with(ACCESS_KEY_PREFIX) && is_base32
}

/// Maximum length of a chosen access key id, and of a chosen secret.
pub const CHOSEN_KEY_BYTES_MAX: usize = 128;
/// Minimum length of a chosen secret, as in MinIO.
pub const CHOSEN_SECRET_BYTES_MIN: usize = 8;

/// Returns whether an admin may choose this id for an access key. Every generated id qualifies too.
pub fn chosen_access_key_id(id: &str) -> bool {
    // These characters separate the parts of a signature.
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"/,=:".contains(&byte);
    (1..=CHOSEN_KEY_BYTES_MAX).contains(&id.len()) && id.bytes().all(is_allowed) && id != ANONYMOUS_HISTORY
}

/// Returns whether a user may choose this secret for an access key.
pub fn chosen_secret(secret: &str) -> bool {
    (CHOSEN_SECRET_BYTES_MIN..=CHOSEN_KEY_BYTES_MAX).contains(&secret.len())
        && !secret.contains(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_what_posix_allows() {
        assert_eq!(validate(b"a"), Ok(()));
        assert_eq!(validate(&[0xff; 255]), Ok(()));
        assert_eq!(validate(b""), Err(NameError::Empty));
        assert_eq!(validate(b".."), Err(NameError::Dots));
        assert_eq!(validate(b"a/b"), Err(NameError::Separator));
        assert_eq!(validate(b"a\0"), Err(NameError::Separator));
        assert_eq!(validate(&[b'x'; 256]), Err(NameError::TooLong));
    }

    #[test]
    fn mount_text_is_a_single_bounded_line() {
        assert_eq!(mount_text(b"/a\nb\xff"), "/a b\u{fffd}");
        let long = mount_text("/ü".repeat(MOUNT_TEXT_BYTES_MAX).as_bytes());
        assert_eq!(long.len(), MOUNT_TEXT_BYTES_MAX);
        assert_eq!(mount_text(long.as_bytes()), long, "it stays the same");
    }

    #[test]
    fn user_names_have_limited_length_and_characters() {
        assert!(user_name("ann.b-c_d@example.org") && user_name(&"x".repeat(USER_NAME_BYTES_MAX)));
        for name in ["", "a b", "a:b", "a/b", "ä", "a\n", &"x".repeat(USER_NAME_BYTES_MAX + 1)] {
            assert!(!user_name(name), "{name}");
        }
    }
}
