//! Paths in trees that are being walked.
//!
//! A deep tree may far exceed the maximum path length, and many of its names are queued at the same time. A
//! path is therefore stored as a name plus a shared parent path, so that all paths together take only as much
//! memory as their names.

use std::fmt;
use std::sync::Arc;

use crate::path::{ClusterPath, escape};

#[derive(Clone)]
pub struct TreePath(Arc<Component>);

struct Component {
    above: Option<TreePath>,
    /// The last name. In the first component, which has no parent, this is the whole path at which the walk
    /// began.
    name: Box<[u8]>,
}

impl TreePath {
    /// Returns the path of `name` in this directory.
    #[must_use]
    pub fn join(&self, name: &[u8]) -> TreePath {
        TreePath(Arc::new(Component { above: Some(self.clone()), name: name.into() }))
    }

    /// Returns the last component, or `None` for the root.
    pub fn name(&self) -> Option<&[u8]> {
        self.0.name.rsplit(|&byte| byte == b'/').next().filter(|name| !name.is_empty())
    }

    /// Returns the full path.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut names = Vec::new();
        let mut step = &self.0;
        while let Some(TreePath(above)) = &step.above {
            names.extend([&*step.name, b"/"]);
            step = above;
        }
        // If the walk began at the root, omit its `/`, because a slash has already been added before the next
        // name.
        names.push(if names.is_empty() || &*step.name != b"/" { &step.name } else { b"" });
        names.reverse();
        names.concat()
    }
}

impl From<&ClusterPath> for TreePath {
    fn from(path: &ClusterPath) -> TreePath {
        TreePath(Arc::new(Component { above: None, name: path.as_bytes().into() }))
    }
}

impl fmt::Display for TreePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape(&self.to_bytes()))
    }
}

impl fmt::Debug for TreePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Drop for Component {
    /// Drops the ancestors in a loop. Dropping them recursively would need a stack as deep as the tree.
    fn drop(&mut self) {
        let mut above = self.above.take();
        while let Some(TreePath(step)) = above {
            above = Arc::into_inner(step).and_then(|mut step| step.above.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn top(path: &str) -> TreePath {
        TreePath::from(&ClusterPath::parse(path.as_bytes()).unwrap())
    }

    #[test]
    fn joined_names_extend_the_start_path() {
        for (path, shown, name) in [
            (top("/"), "/", None),
            (top("/a/b"), "/a/b", Some("b")),
            (top("/").join(b"c"), "/c", Some("c")),
            (top("/a/b").join(b"c").join(b"d\n"), "/a/b/c/d\\x0a", Some("d\n")),
        ] {
            assert_eq!((path.to_string().as_str(), path.name()), (shown, name.map(str::as_bytes)));
        }
    }

    #[test]
    fn very_deep_path_does_not_overflow_the_stack() {
        let deep = (0..200_000).fold(top("/"), |path, _| path.join(b"d"));
        assert_eq!(deep.to_bytes().len(), 400_000);
    }
}
