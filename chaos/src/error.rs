//! Human-readable errors, and the names of the errnos that programs receive.

use std::fmt;
use std::path::Path;

use rustix::io::Errno;

/// The reason why an operation failed, as one human-readable line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub(crate) String);

pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Creates an error of the form `PATH: no such file or directory`.
    pub(crate) fn at(subject: impl AsRef<Path>, reason: impl fmt::Display) -> Error {
        let reason = reason.to_string();
        let words = reason.split_once(" (os error").map_or(reason.clone(), |(words, _)| words.to_lowercase());
        Error(format!("{}: {words}", subject.as_ref().display()))
    }

    pub(crate) fn ended() -> Error {
        Error("the server has exited".to_owned())
    }

    pub(crate) fn interrupted() -> Error {
        Error("interrupted".to_owned())
    }
}

/// Adds the path or other subject to an error.
pub(crate) trait WithSubject<T> {
    fn at(self, subject: impl AsRef<Path>) -> Result<T>;
}

impl<T, E: fmt::Display> WithSubject<T> for Result<T, E> {
    fn at(self, subject: impl AsRef<Path>) -> Result<T> {
        self.map_err(|error| Error::at(subject, error))
    }
}

macro_rules! errnos {
    ($($name:ident)*) => {
        const ERRNOS: &[(&str, Errno)] =
            &[("EACCES", Errno::ACCESS), $((concat!("E", stringify!($name)), Errno::$name),)*];
    };
}

errnos!(
    AGAIN BADF BUSY DQUOT EXIST FBIG INTR INVAL IO ISDIR LOOP MFILE MLINK NAMETOOLONG NODATA NOENT NOLCK NOMEM NOSPC NOTCONN NOTDIR
    NOTEMPTY OPNOTSUPP PERM ROFS STALE TIMEDOUT XDEV
);

pub(crate) fn errno_name(errno: Errno) -> String {
    let known = ERRNOS.iter().find(|(_, known)| *known == errno);
    known.map_or_else(|| format!("errno {}", errno.raw_os_error()), |(name, _)| (*name).to_owned())
}

pub(crate) fn errno_named(name: &str) -> Errno {
    ERRNOS.iter().find(|(known, _)| *known == name).map_or(Errno::IO, |(_, errno)| *errno)
}

pub(crate) fn errno_of(error: std::io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_injectable_errno_name_round_trips() {
        for name in eggs_chaos_core::Fault::errnos() {
            assert_eq!(errno_name(errno_named(name)), name);
        }
    }
}
