//! The audit log, which records who changed the cluster and who was denied access. Its log lines have the
//! target `audit`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_proto::access::{Caller, Role};
use eggs_proto::pass::role_name;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};
use eggs_wire_core::ask::shortened;
use parking_lot::Mutex;

/// Minimum interval between logged denials for the same caller name.
const REFUSALS_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of caller names whose denials are logged within `REFUSALS_EVERY`. An unauthenticated client
/// has a separate name for each of its addresses.
const NAMES_MAX: usize = 100;
/// Maximum number of objects that one log line names.
const OBJECTS_MAX: usize = 8;
/// Maximum number of characters that the objects of a denied request occupy in the log.
const REFUSED_CHARACTERS_MAX: usize = 300;

/// The user and role that are logged for a caller with the cluster secret: a daemon, or a person who has the
/// secret file.
const BY_SECRET: (&str, &str) = ("cluster secret", "daemon");

/// The target of a request. It is formatted only when the request is logged, which is rare.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Object {
    /// A name, or a path, in a directory.
    Entry {
        directory: u64,
        name: Box<[u8]>,
    },
    /// An inode id, preceded by a word for its kind, such as "file".
    Inode(&'static str, u64),
    Other(&'static str),
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Object::Entry { directory, name } => {
                write!(f, "{} in directory {}", String::from_utf8_lossy(name), InodeId(*directory))
            }
            Object::Inode(kind, inode) => write!(f, "{kind} {}", InodeId(*inode)),
            Object::Other(user_and_role) => f.write_str(user_and_role),
        }
    }
}

static REFUSED: Mutex<BTreeMap<Arc<str>, Instant>> = Mutex::new(BTreeMap::new());

/// Logs an administrative change to the cluster. `has_secret` is true if the request's header contains the
/// cluster secret.
pub fn changed(caller: &Caller, has_secret: bool, operation: &str, object: &str) {
    let (user, role) = sender(caller, has_secret);
    tracing::info!(target: "audit", user, role, operation, object, "audit: changed");
}

/// Returns the user and the role under which a change is logged.
pub fn sender(caller: &Caller, has_secret: bool) -> (&str, &'static str) {
    if has_secret { BY_SECRET } else { user_and_role(caller) }
}

/// Logs a denied request. Repeated denials of the same caller are rate-limited.
pub fn refused(caller: &Caller, operation: &str, object: &str) {
    refused_about(caller, operation, || object.to_owned());
}

/// Logs a denied request, calling `object` only if the rate limit allows the line.
fn refused_about(caller: &Caller, operation: &str, object: impl FnOnce() -> String) {
    let (user, role) = user_and_role(caller);
    if is_due(&mut REFUSED.lock(), user, Instant::now()) {
        let object = object();
        // Truncate both strings, because unauthenticated clients control them.
        let operation = shortened(operation);
        let object = truncate_object(&object);
        tracing::warn!(target: "audit", user, role, operation, object, "audit: refused");
    }
}

/// Logs the outcome of a request about names or files in a cluster that requires authentication (a closed
/// cluster), if the request was denied or made changes that only admins may make. `objects` lists the targets
/// that were denied or changed.
pub fn answered<T: fmt::Display>(caller: &Caller, operation: &str, objects: &[T], error: Option<&pb::Error>) {
    match (caller, error) {
        (Caller::Anybody, _) => {}
        (_, Some(error)) if is_refusal(error) => refused_about(caller, operation, || all(objects)),
        (_, None) if !objects.is_empty() => changed(caller, false, operation, &all(objects)),
        _ => {}
    }
}

/// Returns whether `error` means that the caller was not authorized.
pub fn is_refusal(error: &pb::Error) -> bool {
    // All services use the same error code for an unauthorized request.
    error.code == ShardError::Unauthorized.code()
}

/// Returns the audit log's description of the entry `name` in `directory`.
pub fn entry(directory: u64, name: &[u8]) -> Object {
    Object::Entry { directory, name: name.into() }
}

/// Returns the audit log's description of the relative path with the components `names`, starting in
/// `directory`.
pub fn path<N: AsRef<[u8]>>(directory: u64, names: &[N]) -> Object {
    let names: Vec<&[u8]> = names.iter().map(N::as_ref).collect();
    Object::Entry { directory, name: names.join(&b'/').into() }
}

/// Formats the targets of a request as one line for the audit log.
pub fn all<T: fmt::Display>(objects: &[T]) -> String {
    let named = objects.iter().take(OBJECTS_MAX).map(T::to_string).collect::<Vec<_>>().join(", ");
    match objects.len().saturating_sub(OBJECTS_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// Truncates `text` to the length allowed in the log line of a denied request. Control characters are kept,
/// because the log escapes them. A request's target is thus written in the same way whether the request was
/// denied or made a change.
fn truncate_object(text: &str) -> &str {
    let mut length = 0;
    let end = text.char_indices().find(|(_, character)| {
        length += character.escape_debug().count();
        length > REFUSED_CHARACTERS_MAX
    });
    end.map_or(text, |(end, _)| &text[..end])
}

fn user_and_role(caller: &Caller) -> (&str, &'static str) {
    match caller {
        Caller::Anybody => ("anybody", "none"),
        Caller::Known { role: Role::Daemon, .. } => BY_SECRET,
        Caller::Known { name, role, .. } if caller.is_stranger() => (name, role.name()),
        Caller::Known { name, role, .. } => (name, role_name(*role)),
    }
}

fn is_due(refused: &mut BTreeMap<Arc<str>, Instant>, name: &str, now: Instant) -> bool {
    refused.retain(|_, at| now.duration_since(*at) < REFUSALS_EVERY);
    if refused.contains_key(name) || refused.len() >= NAMES_MAX {
        return false;
    }
    refused.insert(name.into(), now);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_line_lists_a_limited_number_of_objects() {
        let objects: Vec<String> = (1..=10).map(|n| n.to_string()).collect();
        assert_eq!(all(&objects[..2]), "1, 2");
        assert_eq!(all(&objects), "1, 2, 3, 4, 5, 6, 7, 8 and 2 more");
    }

    #[test]
    fn objects_are_formatted_as_readable_text() {
        assert_eq!(entry(1, b"a").to_string(), "a in directory 0x0000000000000001");
        assert_eq!(path(1, &["a", "b"]).to_string(), "a/b in directory 0x0000000000000001");
        assert_eq!(Object::Inode("file", 2).to_string(), "file 0x0000000000000002");
    }

    #[test]
    fn object_name_in_denial_log_is_truncated_but_keeps_control_characters() {
        assert_eq!(truncate_object("a\nb in directory"), "a\nb in directory");
        assert_eq!(truncate_object(&"é".repeat(1000)), "é".repeat(REFUSED_CHARACTERS_MAX));
        // Each newline takes two characters in the log, because it is escaped.
        assert_eq!(truncate_object(&"\n".repeat(1000)), "\n".repeat(REFUSED_CHARACTERS_MAX / 2));
    }

    #[test]
    fn denied_requests_do_not_flood_the_log() {
        let mut refused = BTreeMap::new();
        let now = Instant::now();
        assert!(is_due(&mut refused, "ann", now) && is_due(&mut refused, "bob", now));
        assert!(!is_due(&mut refused, "ann", now + REFUSALS_EVERY / 2));
        assert!(is_due(&mut refused, "ann", now + REFUSALS_EVERY));
        let later = now + 3 * REFUSALS_EVERY;
        let logged = (0..2 * NAMES_MAX).filter(|name| is_due(&mut refused, &name.to_string(), later)).count();
        assert_eq!(logged, NAMES_MAX);
    }
}
