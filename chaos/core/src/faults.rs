//! Operations, path patterns, and the failures that `--fail` injects.

use std::ffi::OsStr;
use std::fmt;
use std::path::Path;
use std::str::FromStr;

use eggs_glob::Pattern;
use serde::{Deserialize, Serialize};

use crate::parse_chance;

macro_rules! ops {
    ($($op:ident = $name:literal,)*) => {
        /// The operation of a request, as named in traces and in `--fail`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Op {
            $(#[serde(rename = $name)] $op,)*
        }

        impl Op {
            const ALL: &[Op] = &[$(Op::$op,)*];

            pub fn name(self) -> &'static str {
                match self { $(Op::$op => $name,)* }
            }
        }
    };
}

ops! {
    Lookup = "lookup", Stat = "stat", Access = "access", ReadLink = "readlink", List = "list", StatFs = "statfs",
    Create = "create", Mkdir = "mkdir", Mknod = "mknod", Symlink = "symlink", Link = "link",
    Unlink = "unlink", Rmdir = "rmdir", Rename = "rename",
    Open = "open", Read = "read", Write = "write", Truncate = "truncate", Allocate = "fallocate", SetAttr = "setattr",
    Sync = "fsync", Close = "close", Release = "release",
    Lock = "lock", Unlock = "unlock", GetXattr = "getxattr", SetXattr = "setxattr",
}

impl Op {
    /// Returns whether the operation creates, moves or removes a name.
    pub fn changes_names(self) -> bool {
        use Op::{Create, Link, Mkdir, Mknod, Rename, Rmdir, Symlink, Unlink};
        matches!(self, Create | Mkdir | Mknod | Symlink | Link | Unlink | Rmdir | Rename)
    }

    /// Returns whether the operation modifies the backing directory.
    pub fn is_change(self) -> bool {
        self.changes_names()
            || matches!(self, Op::Write | Op::Truncate | Op::Allocate | Op::SetAttr | Op::SetXattr)
    }

    /// Returns whether a failure may be injected. A program never sees the result of a release, and a failed
    /// unlock would block all other lockers.
    fn can_fail(self) -> bool {
        !matches!(self, Op::Release | Op::Unlock)
    }

    /// Returns whether the operation is subject to injected failures whose configuration does not name it
    /// explicitly. Lookups are exempt: the kernel retries a failed lookup and then loses the path of any
    /// working directory below it, which never happens on a real network.
    pub(crate) fn is_dropped(self) -> bool {
        self.can_fail() && self != Op::Lookup
    }

    fn stores(self) -> bool {
        self.is_change() || matches!(self, Op::Sync | Op::Close)
    }
}

impl fmt::Display for Op {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

/// A set of operations.
type Ops = fn(Op) -> bool;

/// The errors that can be injected, each with the operations that can return it in practice.
const PLAUSIBLE: &[(&str, Ops)] = &[
    ("EIO", |_| true),
    ("ESTALE", |_| true),
    ("ETIMEDOUT", |_| true),
    ("EACCES", |_| true),
    ("EINTR", |_| true),
    ("ENOMEM", |_| true),
    ("ENOSPC", Op::stores),
    ("EDQUOT", Op::stores),
    ("EROFS", Op::is_change),
    ("EPERM", Op::is_change),
    ("EBUSY", |op| matches!(op, Op::Unlink | Op::Rmdir | Op::Rename)),
    ("EXDEV", |op| matches!(op, Op::Link | Op::Rename)),
    ("EEXIST", |op| op.changes_names() && !matches!(op, Op::Unlink | Op::Rmdir)),
    ("ENOENT", |op| op.changes_names() || matches!(op, Op::Lookup | Op::Stat | Op::Open)),
    ("ENOLCK", |op| op == Op::Lock),
];

/// A pattern for paths relative to the root of the backing directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Glob(Pattern);

impl Glob {
    /// Returns whether the pattern matches the path or one of its ancestors, either in full or by its last
    /// component. `*` also matches slashes.
    pub fn covers(&self, path: &Path) -> bool {
        let matches = |text: &OsStr| self.0.matches(text.as_encoded_bytes());
        path.ancestors().any(|path| matches(path.as_os_str()) || path.file_name().is_some_and(matches))
    }
}

impl FromStr for Glob {
    type Err = String;

    fn from_str(text: &str) -> Result<Glob, String> {
        let text = text.strip_prefix("./").unwrap_or(text).trim_end_matches('/');
        if text.is_empty() || text.starts_with('/') {
            return Err("a pattern for paths within the mount is expected, as in '*.lock'".to_owned());
        }
        Pattern::across_slashes(text).map(Glob)
    }
}

impl PartialEq for Glob {
    fn eq(&self, other: &Glob) -> bool {
        self.0.text() == other.0.text()
    }
}

impl fmt::Display for Glob {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.text().fmt(out)
    }
}

/// Selects which of the calls that match a fault actually fail.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum FaultTrigger {
    Chance(f64),
    /// Only the n-th matching call fails, counted from 1 for each client.
    Nth(u64),
}

/// A fault to inject, written as `OP:GLOB:ERRNO:WHEN`. With the suffix `:after`, the call takes effect before
/// it fails.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Fault {
    text: String,
    ops: Vec<Op>,
    glob: Glob,
    // Skipped because serde would otherwise try to borrow this field from its input.
    #[serde(skip)]
    pub(crate) errno: &'static str,
    pub(crate) when: FaultTrigger,
    pub(crate) after: bool,
}

impl Fault {
    /// The names of all errors that can be injected.
    pub fn errnos() -> impl Iterator<Item = &'static str> {
        PLAUSIBLE.iter().map(|(name, _)| *name)
    }

    pub(crate) fn matches(&self, op: Op, paths: &[&Path]) -> bool {
        self.ops.contains(&op) && paths.iter().any(|path| self.glob.covers(path))
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Fault, String> {
        let after = text.strip_suffix(":after");
        let fields = after.or(text.strip_suffix(":before")).unwrap_or(text);
        // Split the last fields from the right, because the glob may contain colons.
        let fields = fields.split_once(':').map(|(op, rest)| (op, rest.rsplitn(3, ':').collect::<Vec<_>>()));
        let Some((op, &[when, errno, glob])) = fields.as_ref().map(|(op, rest)| (*op, &rest[..])) else {
            return Err(
                "OP:GLOB:ERRNO:WHEN is expected, as in 'write:*.db:ENOSPC:0.1' or 'rename:*:EIO:3:after'"
                    .into(),
            );
        };
        let Some(&(errno, is_plausible)) =
            PLAUSIBLE.iter().find(|(name, _)| name.eq_ignore_ascii_case(errno))
        else {
            return Err(format!("the valid errors are {}", Fault::errnos().collect::<Vec<_>>().join(", ")));
        };
        let mut ops = parse_ops(op)?;
        ops.retain(|&op| is_plausible(op));
        if ops.is_empty() {
            return Err(format!("{op} never fails with {errno}"));
        }
        ops.retain(|op| after.is_none() || op.is_change());
        if ops.is_empty() {
            return Err(format!("{op} changes nothing, so it cannot fail after taking effect"));
        }
        let glob = glob.parse()?;
        let when = parse_when(when)?;
        Ok(Fault { text: text.to_owned(), ops, glob, errno, when, after: after.is_some() })
    }
}

fn parse_ops(text: &str) -> Result<Vec<Op>, String> {
    let all = || Op::ALL.iter().copied().filter(|op| op.can_fail());
    let is_selected = |op: &Op| match text {
        "*" => op.is_dropped(),
        "change" => op.is_change(),
        name => op.name() == name,
    };
    let ops: Vec<Op> = all().filter(is_selected).collect();
    if ops.is_empty() {
        return Err(format!(
            "the valid operations are {}, change and *",
            all().map(Op::name).collect::<Vec<_>>().join(", ")
        ));
    }
    Ok(ops)
}

fn parse_when(text: &str) -> Result<FaultTrigger, String> {
    let when = match text.parse::<u64>() {
        Ok(nth) => (nth > 0).then_some(FaultTrigger::Nth(nth)),
        Err(_) if text == "always" => Some(FaultTrigger::Chance(1.0)),
        Err(_) => parse_chance(text).ok().map(FaultTrigger::Chance),
    };
    when.ok_or_else(|| {
        "WHEN must be a probability (0.1, 10%, always), or the number of the call that fails, counted from 1"
            .to_owned()
    })
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}

/// Serializes a type in JSON as the text that the user typed.
macro_rules! as_text {
    ($($name:ident),*) => {$(
        impl TryFrom<String> for $name {
            type Error = String;

            fn try_from(text: String) -> Result<$name, String> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> String {
                value.to_string()
            }
        }
    )*};
}

as_text!(Glob, Fault);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_matches_paths_names_and_descendants() {
        for (glob, path, covers) in [
            ("*", "", true),
            ("*.lock", "a/b.lock", true),
            ("cache/", "x/cache/y/z", true),
            ("./a/b", "a/b/c", true),
            ("a/b", "x/a/b", false),
            ("gr?n", "a/grün", true),
            ("*.lock", "a.locked", false),
        ] {
            assert_eq!(glob.parse::<Glob>().unwrap().covers(Path::new(path)), covers, "{glob} {path}");
        }
    }

    #[test]
    fn faults_are_parsed() {
        let fault: Fault = "*:a:b:enospc:3:after".parse().unwrap();
        assert_eq!((fault.errno, fault.when, fault.after), ("ENOSPC", FaultTrigger::Nth(3), true));
        let matches = |op, path| fault.matches(op, &[Path::new(path)]);
        assert!(matches(Op::Write, "a:b") && !matches(Op::Write, "a") && !matches(Op::Read, "a:b"));
        assert_eq!("read:*:EIO:1.0:before".parse::<Fault>().unwrap().when, FaultTrigger::Chance(1.0));
    }

    #[test]
    fn invalid_faults_are_refused_with_a_reason() {
        for (text, reason) in [
            ("", "OP:GLOB"),
            ("read:*:EIO", "OP:GLOB"),
            ("reed:*:EIO:1", "the valid operations are"),
            ("release:*:EIO:1", "the valid operations are"),
            ("read:*:ENOSYS:1", "the valid errors are"),
            ("read:*:ENOSPC:1", "read never fails with ENOSPC"),
            ("read:*:EIO:1:after", "changes nothing"),
            ("read:[a:EIO:1", "unclosed"),
            ("read:/a:EIO:1", "within the mount"),
            ("read:*:EIO:0", "WHEN"),
            ("read:*:EIO:1.5", "WHEN"),
        ] {
            let refused = text.parse::<Fault>().unwrap_err();
            assert!(refused.contains(reason), "{text}: {refused}");
        }
    }
}
