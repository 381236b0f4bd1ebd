//! Paths in trees that are being walked.
//!
//! A tree may be much deeper than paths are long, and many of its names wait at once. So a path here is a
//! name and a shared path above it, and all of them take as much memory as their names.

use std::fmt;
use std::sync::Arc;

use crate::path::{ClusterPath, escape};

#[derive(Clone)]
pub struct TreePath(Arc<Component>);

struct Component {
    above: Option<TreePath>,
    /// A name. The first one has nothing above it, and is the whole path where the walk began.
    name: Box<[u8]>,
}

impl TreePath {
    /// The path of `name` in this directory.
    #[must_use]
    pub fn join(&self, name: &[u8]) -> TreePath {
        TreePath(Arc::new(Component { above: Some(self.clone()), name: name.into() }))
    }

    /// The last name; `None` for the root.
    pub fn name(&self) -> Option<&[u8]> {
        self.0.name.rsplit(|&byte| byte == b'/').next().filter(|name| !name.is_empty())
    }

    /// All of it.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut names = Vec::new();
        let mut step = &self.0;
        while let Some(TreePath(above)) = &step.above {
            names.extend([&*step.name, b"/"]);
            step = above;
        }
        // Names in the root have their slash already.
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
    /// Drops the steps above in a loop. If each one dropped the next, the stack would be as deep as the tree.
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
    fn names_follow_where_the_walk_began() {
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
    fn a_path_of_any_length_needs_no_stack() {
        let deep = (0..200_000).fold(top("/"), |path, _| path.join(b"d"));
        assert_eq!(deep.to_bytes().len(), 400_000);
    }
}
