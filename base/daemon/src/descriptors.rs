//! The file descriptor limit. Each connection and each open file needs a descriptor, and the usual soft limit
//! is 1,024.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A descriptor limit below this value causes a warning, because a daemon with many disks or clients needs
/// more.
const LOW_DESCRIPTOR_LIMIT: usize = 4096;

/// Raises this process's soft limit on open files to the hard limit. The low soft limit exists to protect
/// programs that use `select(2)`, which EggsFS does not use.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
    {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
    if limit() < LOW_DESCRIPTOR_LIMIT {
        tracing::warn!(
            limit = limit(),
            "the limit of open files is low: raise the hard limit (ulimit -Hn, LimitNOFILE=)"
        );
    }
}

/// Returns the maximum number of files that this process may have open.
pub fn limit() -> usize {
    getrlimit(Resource::Nofile)
        .current
        .map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn soft_limit_is_raised_to_hard_limit() {
        let hard = getrlimit(Resource::Nofile).maximum;
        let low = Rlimit { current: Some(hard.unwrap_or(4096).min(200)), maximum: hard };
        setrlimit(Resource::Nofile, low).unwrap();
        assert!(limit() <= 200);
        raise_limit();
        assert_eq!(getrlimit(Resource::Nofile).current, hard);
    }
}
