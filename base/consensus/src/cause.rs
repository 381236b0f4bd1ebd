//! Distinguishes errors caused by the environment, such as a full disk, from errors caused by bad files. Only
//! bad files may be moved aside.
//!
//! Errors are classified by their text, because often nothing else is available: sled passes errors between
//! threads as text, and includes them in panic messages.

use rustix::io::Errno;

/// OS errors that mean that a file is missing, is not what it should be, or cannot be read.
const BAD_FILE: [Errno; 6] =
    [Errno::NOENT, Errno::EXIST, Errno::NOTDIR, Errno::ISDIR, Errno::INVAL, Errno::IO];

/// Returns whether the operating system rejected an operation for a reason such as no space, no permission or
/// too many open files. Such an error does not mean that the files are damaged.
pub(crate) fn is_refusal(error: &str) -> bool {
    errno(error).is_some_and(|errno| !BAD_FILE.contains(&errno))
}

/// Returns whether the error means that the disk is full or a disk quota is exceeded.
pub(crate) fn is_full(error: &impl ToString) -> bool {
    matches!(errno(&error.to_string()), Some(Errno::NOSPC | Errno::DQUOT))
}

fn errno(error: &str) -> Option<Errno> {
    // raft-engine reports a full disk with these strings.
    if error.contains("kind: StorageFull") || error.contains(": nospace") {
        return Some(Errno::NOSPC);
    }
    let number = |before: &str, after: char| {
        let (_, rest) = error.split_once(before)?;
        rest.split(after).next()?.parse().ok()
    };
    // Match both the `Display` and the `Debug` format of `io::Error`.
    let errno = number("(os error ", ')').or_else(|| number("Os { code: ", ','));
    errno.map(Errno::from_raw_os_error)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn environment_errors_are_not_classified_as_damage() {
        let texts = |error: Errno| {
            let error = || io::Error::from(error);
            // Cloning converts the error to text, as when sled forwards it from one of its own threads.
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
