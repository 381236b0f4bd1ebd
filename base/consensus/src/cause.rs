//! Decides whether the system refused something or files are bad, because only bad files are put aside.
//!
//! It looks at the text of an error, because often there is nothing else: sled passes errors from thread to
//! thread as text, and panics with them.

use rustix::io::Errno;

/// System errors that say that a file is missing, is not what it should be, or cannot be read.
const BAD_FILE: [Errno; 6] =
    [Errno::NOENT, Errno::EXIST, Errno::NOTDIR, Errno::ISDIR, Errno::INVAL, Errno::IO];

/// Whether the system refused something: no space, no rights, too many open files. The files are as good as
/// before.
pub(crate) fn is_refusal(error: &str) -> bool {
    errno(error).is_some_and(|errno| !BAD_FILE.contains(&errno))
}

/// Whether the disk, or a quota on it, is full.
pub(crate) fn is_full(error: &impl ToString) -> bool {
    matches!(errno(&error.to_string()), Some(Errno::NOSPC | Errno::DQUOT))
}

fn errno(error: &str) -> Option<Errno> {
    // The wording of raft-engine.
    if error.contains("kind: StorageFull") || error.contains(": nospace") {
        return Some(Errno::NOSPC);
    }
    let number = |before: &str, after: char| {
        let (_, rest) = error.split_once(before)?;
        rest.split(after).next()?.parse().ok()
    };
    // The texts of `io::Error`, as `Display` and as `Debug`.
    let errno = number("(os error ", ')').or_else(|| number("Os { code: ", ','));
    errno.map(Errno::from_raw_os_error)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn what_the_system_refused_says_nothing_of_the_files() {
        let texts = |error: Errno| {
            let error = || io::Error::from(error);
            // The text that sled passes on from a thread of its own.
            let passed_on = sled::Error::Io(error()).clone();
            [
                format!("state: {}", sled::Error::Io(error())),
                format!("state: {passed_on}"),
                format!("sled panicked: called `Result::unwrap()` on an `Err` value: {passed_on:?}"),
            ]
        };
        for (errno, refused) in [
            (Errno::NOSPC, true),
            (Errno::MFILE, true),
            (Errno::ACCESS, true),
            (Errno::ROFS, true),
            (Errno::IO, false),
            (Errno::NOENT, false),
        ] {
            for text in texts(errno) {
                assert_eq!(is_refusal(&text), refused, "{text}");
                assert_eq!(is_full(&text), errno == Errno::NOSPC, "{text}");
            }
        }
        let engine = io::Error::new(io::ErrorKind::StorageFull, "nospace");
        let text = format!("log: {}", raft_engine::Error::Io(engine));
        assert!(is_refusal(&text) && is_full(&text), "{text}");
        let corrupt = sled::Error::Corruption { at: None, bt: () };
        let short = sled::Error::Io(io::ErrorKind::UnexpectedEof.into());
        for damage in [corrupt, short] {
            assert!(!is_refusal(&damage.to_string()), "{damage}");
        }
    }
}
