//! Error numbers returned to programs.

/// An errno(3) value, using Linux's numbering.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Errno(pub i32);

macro_rules! errnos {
    ($($constant:ident $number:literal $name:literal,)*) => {
        impl Errno {
            $(pub const $constant: Errno = Errno($number);)*

            /// Returns the symbolic name from errno(3).
            pub fn name(self) -> &'static str {
                [$(($number, $name),)*].iter().find(|(number, _)| *number == self.0).map_or("other", |(_, name)| name)
            }
        }
    };
}

errnos! {
    PERM 1 "EPERM",
    NOENT 2 "ENOENT",
    INTR 4 "EINTR",
    IO 5 "EIO",
    NXIO 6 "ENXIO",
    BADF 9 "EBADF",
    AGAIN 11 "EAGAIN",
    ACCESS 13 "EACCES",
    BUSY 16 "EBUSY",
    EXIST 17 "EEXIST",
    XDEV 18 "EXDEV",
    NOTDIR 20 "ENOTDIR",
    ISDIR 21 "EISDIR",
    INVAL 22 "EINVAL",
    NOTTY 25 "ENOTTY",
    FBIG 27 "EFBIG",
    NOSPC 28 "ENOSPC",
    ROFS 30 "EROFS",
    RANGE 34 "ERANGE",
    DEADLK 35 "EDEADLK",
    NAMETOOLONG 36 "ENAMETOOLONG",
    NOLCK 37 "ENOLCK",
    NOSYS 38 "ENOSYS",
    NOTEMPTY 39 "ENOTEMPTY",
    LOOP 40 "ELOOP",
    NODATA 61 "ENODATA",
    OPNOTSUPP 95 "EOPNOTSUPP",
    TIMEDOUT 110 "ETIMEDOUT",
    STALE 116 "ESTALE",
    DQUOT 122 "EDQUOT",
}
