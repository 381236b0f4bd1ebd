//! File descriptors: each connection and each open file takes one, and 1,024 are the usual soft limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A daemon with many disks or clients needs more than this.
const FEW: usize = 4096;

/// Lets this process open as many files as it may, by raising its soft limit to the hard one. The low soft limit
/// protects programs that use `select(2)`, and ours do not.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
    {
        tracing::warn!(%error, "the limit of open files stays as it is");
    }
    if limit() < FEW {
        tracing::warn!(
            limit = limit(),
            "few files can be open at once: raise the hard limit (ulimit -Hn, LimitNOFILE=)"
        );
    }
}

/// How many files this process may have open at once.
pub fn limit() -> usize {
    getrlimit(Resource::Nofile)
        .current
        .map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_soft_limit_becomes_the_hard_one() {
        let hard = getrlimit(Resource::Nofile).maximum;
        let low = Rlimit { current: Some(hard.unwrap_or(4096).min(200)), maximum: hard };
        setrlimit(Resource::Nofile, low).unwrap();
        assert!(limit() <= 200);
        raise_limit();
        assert_eq!(getrlimit(Resource::Nofile).current, hard);
    }
}
