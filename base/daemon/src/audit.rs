//! Who has changed the cluster, and who was refused: log lines with the target `audit`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_proto::access::{Caller, Role};
use eggs_proto::pass::role_name;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};
use eggs_wire_core::ask::shortened;
use parking_lot::Mutex;

/// How often refusals of one name are logged.
const REFUSALS_EVERY: Duration = Duration::from_secs(1);
/// How many names can have refusals in the log within that time. A stranger has as many names as it has addresses.
const NAMES_MAX: usize = 100;
/// The most objects that one line names.
const OBJECTS_MAX: usize = 8;
/// The most characters that the objects of a refusal take in the log.
const REFUSED_CHARACTERS_MAX: usize = 300;

/// User and role in the log of whoever has the cluster secret: a daemon, or a person with its file.
const BY_SECRET: (&str, &str) = ("cluster secret", "daemon");

/// What a request is about. It becomes text only when it is logged, which few requests are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Object {
    /// A name, or a path, in a directory.
    Entry {
        directory: u64,
        name: Box<[u8]>,
    },
    /// An inode, after the word for its kind.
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
            Object::Other(words) => f.write_str(words),
        }
    }
}

static REFUSED: Mutex<BTreeMap<Arc<str>, Instant>> = Mutex::new(BTreeMap::new());

/// Logs a change to the cluster of a kind that people make. `has_secret`: the request has the cluster secret in its header.
pub fn changed(caller: &Caller, has_secret: bool, operation: &str, object: &str) {
    let (user, role) = sender(caller, has_secret);
    tracing::info!(target: "audit", user, role, operation, object, "audit: changed");
}

/// The user and the role under which a change is logged.
pub fn sender(caller: &Caller, has_secret: bool) -> (&str, &'static str) {
    if has_secret { BY_SECRET } else { words(caller) }
}

/// Logs a refusal, but not each one of a caller that goes on asking.
pub fn refused(caller: &Caller, operation: &str, object: &str) {
    refused_about(caller, operation, || object.to_owned());
}

/// `object` is called only if the refusal is logged.
fn refused_about(caller: &Caller, operation: &str, object: impl FnOnce() -> String) {
    let (user, role) = words(caller);
    if is_due(&mut REFUSED.lock(), user, Instant::now()) {
        let object = object();
        // Strangers choose these words.
        let operation = shortened(operation);
        let object = cut(&object);
        tracing::warn!(target: "audit", user, role, operation, object, "audit: refused");
    }
}

/// Logs what became of a request about names or files in a closed cluster, if it was refused, or if it has made changes that only admins
/// may make. `objects`: what was refused, or what was changed.
pub fn answered<T: fmt::Display>(caller: &Caller, operation: &str, objects: &[T], error: Option<&pb::Error>) {
    match (caller, error) {
        (Caller::Anybody, _) => {}
        (_, Some(error)) if is_refusal(error) => refused_about(caller, operation, || all(objects)),
        (_, None) if !objects.is_empty() => changed(caller, false, operation, &all(objects)),
        _ => {}
    }
}

/// Whether a request was refused because of who sent it.
pub fn is_refusal(error: &pb::Error) -> bool {
    // All services have the same code for this.
    error.code == ShardError::Unauthorized.code()
}

/// A name in a directory, as an object.
pub fn entry(directory: u64, name: &[u8]) -> Object {
    Object::Entry { directory, name: name.into() }
}

/// Names that lie in each other, the first one in a directory, as an object.
pub fn path<N: AsRef<[u8]>>(directory: u64, names: &[N]) -> Object {
    let names: Vec<&[u8]> = names.iter().map(N::as_ref).collect();
    Object::Entry { directory, name: names.join(&b'/').into() }
}

/// Several objects in one line.
pub fn all<T: fmt::Display>(objects: &[T]) -> String {
    let named = objects.iter().take(OBJECTS_MAX).map(T::to_string).collect::<Vec<_>>().join(", ");
    match objects.len().saturating_sub(OBJECTS_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// As much of a text as a refusal has room for. Control characters stay, because the log escapes them: a refusal names an object as a
/// change does.
fn cut(text: &str) -> &str {
    let mut length = 0;
    let end = text.char_indices().find(|(_, character)| {
        length += character.escape_debug().count();
        length > REFUSED_CHARACTERS_MAX
    });
    end.map_or(text, |(end, _)| &text[..end])
}

fn words(caller: &Caller) -> (&str, &'static str) {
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
    fn a_line_names_a_few_objects() {
        let objects: Vec<String> = (1..=10).map(|n| n.to_string()).collect();
        assert_eq!(all(&objects[..2]), "1, 2");
        assert_eq!(all(&objects), "1, 2, 3, 4, 5, 6, 7, 8 and 2 more");
    }

    #[test]
    fn objects_are_named_in_words() {
        assert_eq!(entry(1, b"a").to_string(), "a in directory 0x0000000000000001");
        assert_eq!(path(1, &["a", "b"]).to_string(), "a/b in directory 0x0000000000000001");
        assert_eq!(Object::Inode("file", 2).to_string(), "file 0x0000000000000002");
    }

    #[test]
    fn a_refusal_names_its_object_as_a_change_does_but_not_at_any_length() {
        assert_eq!(cut("a\nb in directory"), "a\nb in directory");
        assert_eq!(cut(&"é".repeat(1000)), "é".repeat(REFUSED_CHARACTERS_MAX));
        // In the log, each of them takes two.
        assert_eq!(cut(&"\n".repeat(1000)), "\n".repeat(REFUSED_CHARACTERS_MAX / 2));
    }

    #[test]
    fn refusals_do_not_flood_the_log() {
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
